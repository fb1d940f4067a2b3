"""The settings of a gateway: the top-level keys, and the checks that span several sections.

The core sections are in `sections/`, and `compose` adds those of the features. Settings that are
marked `PerMachine` come from the machine's file, and all others from the shared state. Their values
refer to secrets, but contain none, so they may be logged.
"""

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    ConfigDict,
    Field,
    PrivateAttr,
    ValidationInfo,
    create_model,
    field_validator,
)

from smartgw.base.secrets import Reveal
from smartgw.settings.sections.access import AccessConfig
from smartgw.settings.sections.auth import AuthConfig
from smartgw.settings.sections.dashboard import DashboardConfig
from smartgw.settings.sections.discovery import DiscoveryConfig
from smartgw.settings.sections.encryption import EncryptionConfig
from smartgw.settings.sections.identity import IdentityConfig
from smartgw.settings.sections.limits import LimitsConfig
from smartgw.settings.sections.listen import ListenConfig
from smartgw.settings.sections.log import LogConfig
from smartgw.settings.sections.nats import NatsConfig
from smartgw.settings.sections.peers import PeersConfig
from smartgw.settings.sections.plugins import PluginsConfig
from smartgw.settings.sections.processes import ProcessesConfig
from smartgw.settings.sections.proxy import ProxyConfig
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from smartgw.settings.sections.redis import RedisConfig
from smartgw.settings.sections.state import StateConfig
from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.settings.sections.traces import TracesConfig
from smartgw.settings.sections.upstream import UpstreamConfig
from smartgw.settings.values import (
    ClusterId,
    DnsName,
    FeatureSection,
    Id,
    NeedsRestart,
    Networks,
    PerMachine,
    Section,
    refuse,
    shown,
    unique,
)
from smartgw_hosts import keyfile


def default_gateway_id() -> str:
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", os.uname().nodename.partition(".")[0])
    return name.lstrip("-_")[:64] or "gateway"


class Settings(Section):
    """The settings of one gateway. Use `section` to read a feature's table.

    `load` returns an instance of the subclass built by `compose`, which validates every table.
    Workers instantiate this base class from the validated values, so that they import only the
    sections they use.
    """

    model_config = ConfigDict(extra="allow", defer_build=True)

    cluster: PerMachine[NeedsRestart[ClusterId]] = Field(
        examples=["eu-1"],
        description="ID of this cluster, used in its hosts' NATS subjects.",
    )
    gateway: PerMachine[NeedsRestart[Id]] = Field(
        default_factory=default_gateway_id,
        examples=["gw-1"],
        description=(
            "ID of this gateway, used in the Via header, logs and challenges. Derived from the "
            "machine's hostname by default. Set it if several gateways share a machine."
        ),
    )
    base_domains: Annotated[tuple[DnsName, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["smart-app.example"]],
        description=(
            "Domains under which every app gets a hostname, `<label>.<base domain>`. Write them "
            "in lowercase ASCII (Punycode), and point a wildcard DNS record for each domain at "
            "the gateways."
        ),
    )
    hostnames: Annotated[tuple[DnsName, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["api.smart-app.example"]],
        description=("Hostnames of the gateways' public API. Apps cannot use these names."),
    )
    host_networks: PerMachine[Networks] = Field(
        min_length=1,
        examples=[["10.0.0.0/8"]],
        description=(
            "Networks that hosts may be in. The gateway does not connect to hosts outside them. "
            "Keep them narrow, because hosts announce their own addresses."
        ),
    )
    external_networks: Networks = Field(
        default=(),
        examples=[["192.0.2.0/24"]],
        description=(
            "Networks outside `host_networks` that the `urls` in app rules may point to. By "
            "default, any public address is allowed, over `https` only."
        ),
    )
    listen: PerMachine[NeedsRestart[ListenConfig]] = Field(
        default=ListenConfig(), description="Listener addresses."
    )
    nats: PerMachine[NeedsRestart[NatsConfig]] = Field(
        default=NatsConfig(), description="The NATS connection."
    )
    state: PerMachine[NeedsRestart[StateConfig]] = Field(
        default=StateConfig(), description="Shared and persistent state."
    )
    apps: Literal["announced", "registered"] = Field(
        default="announced",
        description='With "announced", an app is registered when it is invited or when a trusted '
        'host first announces it. With "registered", you must create each app yourself.',
    )
    discovery: DiscoveryConfig = Field(
        default=DiscoveryConfig(), description="Host discovery and liveness."
    )
    identity: PerMachine[NeedsRestart[IdentityConfig]] = Field(
        default=IdentityConfig(), validate_default=True, description="The cluster's own key."
    )
    encryption: PerMachine[NeedsRestart[EncryptionConfig]] = Field(
        default=EncryptionConfig(),
        validate_default=True,
        description="Encryption of secrets in the shared state.",
    )
    access: AccessConfig = Field(
        default=AccessConfig(), description="Access control for restricted apps."
    )
    peers: PeersConfig = Field(default=PeersConfig(), description="The directory of clusters.")
    upstream: UpstreamConfig = Field(default=UpstreamConfig(), description="Connections to hosts.")
    auth: AuthConfig = Field(default=AuthConfig(), description="API authentication.")
    timeouts: TimeoutsConfig = Field(
        default=TimeoutsConfig(), description="Client and upstream timeouts."
    )
    limits: LimitsConfig = Field(default=LimitsConfig(), description="Size and concurrency limits.")
    rate_limits: RateLimitsConfig = Field(
        default=RateLimitsConfig(), description="Per-caller rate limits."
    )
    redis: PerMachine[NeedsRestart[RedisConfig]] = Field(
        default=RedisConfig(), description="Shared rate limit counters."
    )
    proxy: ProxyConfig = Field(
        default=ProxyConfig(), description="Trusted proxies and header handling."
    )
    dashboard: DashboardConfig = Field(default=DashboardConfig(), description="The web dashboard.")
    plugins: PluginsConfig = Field(
        default=PluginsConfig(), description="The operator's own plugins."
    )
    log: PerMachine[LogConfig] = Field(default=LogConfig(), description="Logging.")
    traces: TracesConfig = Field(default=TracesConfig(), description="Where traces are sent.")
    processes: PerMachine[ProcessesConfig] = Field(
        default=ProcessesConfig(), description="Workers, shutdown and upgrades."
    )

    _secrets: dict[str, str] = PrivateAttr(default_factory=dict)

    @classmethod
    def with_secrets(cls, tables: Mapping[str, Any], reveal: Reveal) -> Self:
        """Validate settings, and keep the secrets that they refer to. Raises ValidationError."""
        secrets: dict[str, str] = {}

        def remember(name: str) -> str:
            return secrets.setdefault(name, reveal(name).strip())

        settings = cls.model_validate(tables, context={"reveal": remember})
        settings._secrets = secrets
        return settings

    def secret(self, reference: str) -> str:
        """Return the value of a setting's `secret:NAME`. Workers have no access to secrets."""
        return self._secrets[reference.removeprefix("secret:")]

    @property
    def base_domain(self) -> str:
        """The first base domain, or "" until one is set."""
        return self.base_domains[0] if self.base_domains else ""

    def section[FeatureSectionT: FeatureSection](
        self, kind: type[FeatureSectionT]
    ) -> FeatureSectionT:
        """Return a feature's table. In a worker, each call parses the table again."""
        return kind.model_validate(getattr(self, kind.name, {}))

    @field_validator("state")
    @classmethod
    def _check_pool_has_state(cls, value: StateConfig, info: ValidationInfo) -> StateConfig:
        listen = info.data.get("listen")
        if listen and listen.pool is not None and value.sources:
            refuse(
                "cannot be combined with listen.pool: a remote gateway has no named listeners",
                "remove listen.pool",
                "sources",
            )
        return value

    @field_validator("encryption")
    @classmethod
    def _check_key_is_not_remote(
        cls, value: EncryptionConfig, info: ValidationInfo
    ) -> EncryptionConfig:
        state = info.data.get("state")
        if state and state.sources and (value.key_file or value.secondary_key_file):
            refuse(
                "is not allowed on a remote gateway, which gets its secrets encrypted for its own "
                "key",
                "remove [encryption], delete the file from this machine, and rotate the "
                "installation's encryption key",
                "key_file" if value.key_file else "secondary_key_file",
            )
        return value

    @field_validator("processes")
    @classmethod
    def _check_workers_share_counters(
        cls, value: ProcessesConfig, info: ValidationInfo
    ) -> ProcessesConfig:
        redis = info.data.get("redis")
        if value.workers > 1 and redis and not redis.servers:
            refuse(
                "several workers need Redis to share their rate limits and budgets",
                "set redis.servers, use one worker, or let `smartgw init` run Valkey for you",
                "workers",
            )
        return value

    @field_validator("identity")
    @classmethod
    def _check_peer_listener_key(
        cls, value: IdentityConfig, info: ValidationInfo
    ) -> IdentityConfig:
        listen = info.data.get("listen")
        if listen and listen.peers is not None and value.seed_file is None:
            refuse(
                "needs seed_file, because listen.peers uses the cluster key for TLS",
                (
                    "run `smartgw debug keypairs create cluster.seed` and name the file here, or "
                    "remove listen.peers"
                ),
            )
        return value

    @field_validator("identity")
    @classmethod
    def _check_seed_is_not_remote(
        cls, value: IdentityConfig, info: ValidationInfo
    ) -> IdentityConfig:
        state = info.data.get("state")
        if state and state.sources and value.seed_file is not None:
            # An unreadable file is reported by its own rule.
            with suppress(keyfile.KeyFileError):
                if keyfile.load(value.seed_file).public_key.text in state.public_keys:
                    refuse(
                        "is the cluster's private key, with which a remote gateway could act for "
                        "every tenant",
                        "remove this setting, delete the file from this machine, and rotate the "
                        "cluster key and the encryption key",
                        "seed_file",
                    )
        return value

    @field_validator("peers")
    @classmethod
    def _check_cluster_key(cls, value: PeersConfig, info: ValidationInfo) -> PeersConfig:
        identity = info.data.get("identity")
        if (value.file or value.validators) and identity and identity.seed_file is None:
            refuse(
                "needs identity.seed_file, which identifies this cluster to its peers",
                "run `smartgw debug keypairs create cluster.seed`, name the file under "
                "[identity], and list its "
                "public key in the directory",
            )
        return value

    @field_validator("dashboard")
    @classmethod
    def _check_public_dashboard(
        cls, value: DashboardConfig, info: ValidationInfo
    ) -> DashboardConfig:
        valid = info.data
        if not value.public or {"hostnames", "auth", "listen", "proxy"} - valid.keys():
            return value
        if not valid["hostnames"]:
            refuse(
                "needs a hostname at which to serve the dashboard",
                "also set hostnames=api.smart-app.example",
                "public",
            )
        if not valid["auth"].control_on_hostnames:
            refuse(
                "needs the control API on the gateway's hostnames",
                "unset auth.control_on_hostnames",
                "public",
            )
        if not valid["listen"].https and not valid["proxy"].trusted_proxies:
            refuse(
                "needs HTTPS, because people enter their tokens in the dashboard",
                "set listen.https, or list the proxy that terminates TLS in proxy.trusted_proxies",
                "public",
            )
        return value

    @field_validator("hostnames")
    @classmethod
    def _not_reserved(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        for name in value:
            for base in info.data.get("base_domains", ()):
                if name == base or f".{name}".endswith(f".verify.{base}"):
                    refuse(
                        f"{shown(name)} is reserved: it is used for domain verification"
                        if name != base
                        else f"{shown(name)} is a base domain, not a hostname under one",
                        f'use another label: "api.{base}"',
                    )
        return value


def compose(sections: Iterable[type[FeatureSection]]) -> type[Settings]:
    """Return the model of all settings: the core ones and the sections of the features."""
    by_name = {section.name: section for section in sections}

    def in_order(names: Iterable[str]) -> Iterable[str]:
        for name in names:
            yield name
            yield from in_order(key for key, section in by_name.items() if section.after == name)

    fields: dict[str, Any] = dict.fromkeys(in_order(Settings.model_fields), Any)
    for name, section in by_name.items():
        fields[name] = (section, Field(default=section(), validate_default=True))
    # Pydantic takes the field order from the last base class, and the field types from the first.
    layout = create_model("Layout", __config__=ConfigDict(defer_build=True), **fields)

    def check(value: object, info: ValidationInfo) -> object:
        name = str(info.field_name)
        for section in by_name.values():
            section.check(name, {**info.data, name: value})
        return value

    return create_model(
        "Settings",
        __base__=(Settings, layout),
        __cls_kwargs__={"extra": "forbid"},
        __validators__={"check_features": field_validator("*")(check)},
    )
