"""Records for registered apps and their rules.

A small rules document fits in a single head record. A larger one is split into parts that the head
lists. Parts are immutable, so writing the head applies the change atomically.
"""

import dataclasses
import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from operator import attrgetter, lt
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from smartgw.base.codec import OPTIONAL, Alias, Codec, NewerVersion, sorted_pairs, stored_as
from smartgw.base.hostnames import (
    MAX_HOSTNAME,
    MAX_LABEL,
    MAX_ORIGIN,
    are_patterns,
    canonical_label,
    canonical_origin,
    canonical_pattern,
    hostname_key,
    is_label,
    is_origin,
    is_wildcard,
)
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.reserved_names import default_label
from smartgw.base.secrets import find_secret_references
from smartgw.control.api.models import (
    AppId,
    Id,
    Model,
    RequestTime,
    Writable,
    checked_by,
    parse_unix_time,
    request_model,
    rfc3339,
)
from smartgw.features.apps.access_config import (
    ACCESS_CONFIG_FIELDS,
    format_version,
    read_access_config,
    write_access_config,
)
from smartgw.features.apps.holders import LABELED_POLICY, SITE_PREFIX, is_controller_app
from smartgw.routing.access_config import (
    LLM_IDLE_TIMEOUT,
    LLM_RESPONSE_TIMEOUT,
    OPEN_ACCESS,
    AppAccessConfig,
)
from smartgw.routing.app_config import (
    DEFAULT_CONFIG,
    AppConfig,
    AppState,
    Sticky,
    read_sticky,
    write_sticky,
)
from smartgw.routing.model_catalog import Deployment
from smartgw.routing.rules.plugin_entry import check_policy_name
from smartgw.state.kinds import MAX_BYTES, MAX_VALUES
from smartgw.state.parts import PartContent, PartName, PartNames
from smartgw_hosts.protocol.ids import check_app_id, namespace_of
from smartgw_hosts.protocol.strict_json import parse_object

LABELED_HOSTNAMES: Final = "hostnames"
APPS: Final = "apps"
REGISTERED_BY: Final = "smartgw/registered-by"
"""The app label that names the join token, or else the host, that registered the app."""
MAX_LABELS: Final = 64
MAX_OWNER_EPOCH: Final = (1 << 32) - 1
MAX_HOSTNAMES: Final = 1_000
MAX_ORIGINS: Final = 100
MAX_SLEEP_AFTER: Final = 30 * 86_400
MAX_EXPIRE_AFTER: Final = 365 * 86_400
_LABEL_KEY = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._/-]{0,61}[A-Za-z0-9])?\Z")
LABEL_DESCRIPTION: Final = (
    "The app's subdomain under each base domain. If null, the app ID is used, provided it is a "
    "valid DNS label."
)
OWNER_DESCRIPTION: Final = (
    "The cluster that receives the app's writes, or `any` if every cluster may. If null, a hash of "
    "the app ID selects the cluster. Only a move changes the owner of an existing app."
)
LISTENER_DESCRIPTION: Final = (
    "The named listener that serves the app's hostnames. If null, the shared listeners serve them. "
    "An app on a named listener has no label. Only the platform can set this field."
)
STICKY_DESCRIPTION: Final = (
    "How callers stick to a healthy host: by a gateway cookie, an app cookie, a header or the "
    "client address. If null, sticky sessions are disabled."
)


def _require(is_valid: Callable[[Any], object], message: str) -> AfterValidator:
    """Return a validator that rejects a value with `message` unless `is_valid` accepts it."""

    def check(value: object) -> object:
        if not is_valid(value):
            raise ValueError(message)
        return value

    return AfterValidator(check)


def _is_ascending(values: tuple[str, ...]) -> bool:
    return all(map(lt, values, values[1:], strict=False))


class StickyCookie(Model):
    """Sticky sessions based on an app cookie: callers stay on the host that set the cookie."""

    cookie: str = Field(examples=["sid"])


class StickyHeader(Model):
    """Requests with the same value of this header go to the same host."""

    header: str = Field(examples=["X-Tenant"])


def _read_stored_sticky(value: object) -> Sticky | None:
    if isinstance(value, dict) and value.keys() - {"cookie", "header"}:
        raise NewerVersion("unknown field")
    return read_sticky(value)


StickyName = Annotated[
    Literal["cookie", "address"] | StickyCookie | StickyHeader | None,
    checked_by(read_sticky, BeforeValidator),
]
AppStateName = Literal["active", "suspended", "retired"]
_LabelKey = Annotated[
    str,
    _require(
        _LABEL_KEY.match,
        (
            "a label key must be 1 to 63 letters, digits or . _ / -, starting and ending with a "
            "letter or digit"
        ),
    ),
]
_LabelValue = Annotated[
    str,
    Field(max_length=256),
    _require(str.isprintable, "a label value must contain only printable characters"),
]
Labels = Annotated[dict[_LabelKey, _LabelValue], Field(max_length=MAX_LABELS)]
PolicyName = Annotated[str, checked_by(check_policy_name)]
_Seconds = Annotated[int, Field(ge=1, le=3600)]


@dataclass(frozen=True, slots=True)
class TimeoutOverrides:
    """The timeouts of an app in seconds, or None for the gateway's default."""

    response_headers: Annotated[
        _Seconds | None,
        Writable(
            examples=[300],
            description="Time to wait for the response headers, across all attempts.",
        ),
    ] = None
    idle: Annotated[
        _Seconds | None,
        Writable(examples=[60], description="Maximum idle time while reading the response."),
    ] = None


class AppTimeouts(request_model(TimeoutOverrides)):  # type: ignore[misc]
    """The app's timeouts in seconds. Null selects the gateway default."""


_DEFAULT_TIMEOUTS: Final = TimeoutOverrides()


@dataclass(frozen=True, slots=True)
class App:
    """A registered app.

    API requests may use any spelling of a name, and `register` normalizes it. Stored names must
    already be canonical, which is much faster to validate.

    Attributes:
        tenant: The tenant as it is stored and shown, which is always None for the default tenant.
            Use `effective_tenant` to compare tenants or to name one.
        owner_epoch: Incremented when a move starts and again when it ends.
        moving_to: The target of the move in progress, or None.
        unpinning: Whether that move was started to remove the pin. `moving_to` is then the cluster
            that the hash chose at the start.
        access: The access config, or None if the app is open to everyone and has no budget.
    """

    app_id: AppId
    label: Annotated[
        Annotated[str, _require(is_label, "must be a lowercase DNS label")] | None,
        Writable(
            Annotated[str, Field(max_length=MAX_LABEL), AfterValidator(canonical_label)] | None,
            examples=["shop"],
            description=LABEL_DESCRIPTION,
        ),
    ] = None
    hostnames: Annotated[
        tuple[str, ...],
        Field(max_length=MAX_HOSTNAMES),
        _require(
            lambda names: are_patterns(names) and _is_ascending(names),
            "must be a sorted list of lowercase ASCII hostnames",
        ),
        Writable(
            list[Annotated[str, Field(max_length=MAX_HOSTNAME), AfterValidator(canonical_pattern)]],
            default=[],
            max_length=MAX_HOSTNAMES,
            examples=[["www.shop.example"]],
            description=(
                "Additional hostnames, in Unicode or Punycode. `*.example.com` matches subdomains "
                "at any depth, and `*` matches every hostname that no other app has. Only the "
                "platform can add these two forms."
            ),
        ),
    ] = ()
    state: Annotated[
        AppState,
        stored_as(AppStateName, load=AppState, dump=str),
        Writable(
            AppStateName,
            description=(
                "Requests to a suspended or retired app receive 503 `app_suspended` or "
                "`app_retired`."
            ),
        ),
    ] = AppState.ACTIVE
    origins: Annotated[
        tuple[str, ...],
        Field(max_length=MAX_ORIGINS),
        _require(
            lambda origins: all(map(is_origin, origins)) and _is_ascending(origins),
            "must be a sorted list of serialized origins",
        ),
        Writable(
            list[Annotated[str, Field(max_length=MAX_ORIGIN), AfterValidator(canonical_origin)]],
            default=[],
            max_length=MAX_ORIGINS,
            examples=[["https://app.example"]],
            description="Origins allowed to read the app's responses (CORS).",
        ),
    ] = ()
    cors_passthrough: Annotated[
        bool,
        Alias("own_cors"),  # fixed by the signed test vectors of the bundle format
        Writable(description="Whether the app handles CORS preflights and headers itself."),
    ] = False
    limit: Annotated[
        Annotated[int, Field(ge=1, le=1_000_000)] | None,
        Writable(
            examples=[600],
            description=(
                "Maximum requests per caller in 60 seconds. If null, the gateway default applies."
            ),
        ),
    ] = None
    labels: Annotated[
        tuple[tuple[str, str], ...],
        sorted_pairs(Labels),
        Writable(
            Labels,
            default={},
            examples=[{"tier": "gold"}],
            description=(
                "Key-value metadata. Keys that start with `smartgw/` or `k8s/` are reserved for "
                "the gateway and its Kubernetes controller. The gateway ignores all others."
            ),
        ),
    ] = ()
    timeouts: Annotated[
        TimeoutOverrides,
        Codec(TimeoutOverrides),
        OPTIONAL,
        Writable(AppTimeouts, default=AppTimeouts(), examples=[{"response_headers": 300}]),
    ] = _DEFAULT_TIMEOUTS
    sticky: Annotated[
        Sticky | None,
        stored_as(Any, load=_read_stored_sticky, dump=write_sticky),
        OPTIONAL,
        Writable(
            StickyName, examples=["cookie", {"cookie": "sid"}], description=STICKY_DESCRIPTION
        ),
    ] = None
    plain_http: Annotated[
        bool,
        OPTIONAL,
        Writable(
            description=(
                "Whether to also serve the app over plain HTTP instead of redirecting to HTTPS."
            )
        ),
    ] = False
    tenant: Annotated[
        Id | None,
        OPTIONAL,
        Writable(
            examples=["acme"],
            description=(
                "The tenant that owns the app, or null for `default`. Domains can move between "
                "apps of the same tenant."
            ),
        ),
    ] = None
    access: AppAccessConfig | None = None
    owner: Annotated[
        Id | None, OPTIONAL, Writable(examples=["eu-1"], description=OWNER_DESCRIPTION)
    ] = None
    owner_epoch: Annotated[int, Field(ge=0, le=MAX_OWNER_EPOCH), OPTIONAL] = 0
    moving_to: Annotated[Id | None, OPTIONAL] = None
    unpinning: Annotated[bool, OPTIONAL] = False
    listener: Annotated[
        Id | None,
        OPTIONAL,
        Writable(examples=[None], description=LISTENER_DESCRIPTION),
    ] = None
    acme: Annotated[
        bool,
        OPTIONAL,
        Writable(description="Whether the gateways order certificates for the app's hostnames."),
    ] = True
    policy: Annotated[
        PolicyName | None,
        OPTIONAL,
        Writable(
            examples=[None],
            description=(
                "The policy whose plugins run for every request, before the app's own. It must "
                "exist in the app's tenant."
            ),
        ),
    ] = None
    avoid_bad_hosts: Annotated[
        bool,
        OPTIONAL,
        Writable(
            description=(
                "Whether requests avoid a host or an upstream URL that keeps failing or has become "
                "slow, although it passes its health checks."
            )
        ),
    ] = True
    sleep_after: Annotated[
        Annotated[int, Field(ge=1, le=MAX_SLEEP_AFTER)] | None,
        OPTIONAL,
        Writable(
            examples=[None],
            description=(
                "The seconds without a request after which the event `app.idle` is sent. While "
                "the app has no host, it is `sleeping`, and requests wait and cause `app.wanted`. "
                "If null, the app never sleeps."
            ),
        ),
    ] = None
    expires_at: Annotated[
        Annotated[float, stored_as(RequestTime, load=parse_unix_time, dump=rfc3339)] | None,
        OPTIONAL,
        Writable(
            RequestTime | None,
            examples=[None],
            json_schema_extra={"format": "date-time"},
            description="When the app is deleted, with a UTC offset, or null for never.",
        ),
    ] = None
    expire_after: Annotated[
        Annotated[int, Field(ge=1, le=MAX_EXPIRE_AFTER)] | None,
        OPTIONAL,
        Writable(
            examples=[None],
            description=(
                "The seconds without a request after which the app is deleted, or null for never."
            ),
        ),
    ] = None

    def __post_init__(self) -> None:
        # Every request, stored record and copy passes here, so the default tenant has one spelling.
        if self.tenant == DEFAULT_TENANT:
            object.__setattr__(self, "tenant", None)

    @property
    def format_version(self) -> int:
        """The lowest version of the record that can hold this app."""
        if self.depends_on_visits or self.expires_at is not None:
            return 3
        return format_version(self.access)

    @property
    def depends_on_visits(self) -> bool:
        """Whether the app sleeps or expires when nobody visits it."""
        return self.sleep_after is not None or self.expire_after is not None

    @property
    def policy_key(self) -> str | None:
        """The record key of the app's `policy`, or None."""
        return None if self.policy is None else policy_key(self.effective_tenant, self.policy)

    @property
    def labeled_policy(self) -> str | None:
        """The app's `policy` if a container label attached it, so that labels may replace it."""
        return self.policy if (LABELED_POLICY, self.policy) in self.labels else None

    @property
    def has_placement(self) -> bool:
        """Whether the app has an `owner`, is moving, or has ever started a move."""
        return self.owner is not None or self.owner_epoch > 0 or self.moving_to is not None

    def with_placement_of(self, other: App) -> App:
        """Return a copy with the owner, the ownership epoch and the move of `other`."""
        return replace(
            self,
            owner=other.owner,
            owner_epoch=other.owner_epoch,
            moving_to=other.moving_to,
            unpinning=other.unpinning,
        )

    @property
    def effective_tenant(self) -> str:
        """The app's tenant, or `default` if none is set."""
        return self.tenant or DEFAULT_TENANT

    @property
    def registered_by(self) -> str | None:
        """The join token or host that registered the app by announcing it, or None."""
        return dict(self.labels).get(REGISTERED_BY) if self.labels else None

    @property
    def registration_accounts(self) -> tuple[str, ...]:
        """The grantor, the tenant and any namespace whose registration limits the app uses.

        All include the tenant, because a tenant can put any label on its own apps.
        """
        if (grantor := self.registered_by) is None:
            return ()
        tenant = f"tenant {self.effective_tenant}"
        accounts = f"{grantor} in {tenant}", tenant
        namespace = namespace_of(self.app_id)
        return (*accounts, f"namespace {namespace} of {accounts[0]}") if namespace else accounts

    @property
    def deployments(self) -> list[tuple[str, Deployment]]:
        """The deployments of the app's catalog, each with the name of its model."""
        if self.access is None or self.access.catalog is None:
            return []
        models = self.access.catalog.models
        return [(model, deployment) for model in models for deployment in models[model]]

    @property
    def internal_when_deployed(self) -> bool:
        """Whether the app becomes internal when a catalog deploys it. Catalogs are exempt."""
        return self.access is None or not (self.access.public or self.access.catalog)

    def as_internal(self) -> App:
        """Return a copy of the app with its exposure set to `internal`."""
        return replace(
            self, access=replace(self.access or OPEN_ACCESS, internal=True, public=False)
        )

    @property
    def served_label(self) -> str | None:
        """The app's explicit or default label, or None if it has neither."""
        if self.listener is not None:
            return None
        return self.label if self.label is not None else default_label(self.app_id)

    @property
    def has_wildcards(self) -> bool:
        """Whether a hostname is a wildcard or `*`, which sort before all exact hostnames."""
        return bool(self.hostnames) and is_wildcard(self.hostnames[0])

    @property
    def hostname_keys(self) -> tuple[str, ...]:
        """The keys under which the app claims its hostnames, in the order of `hostnames`."""
        if self.listener is None and not self.has_wildcards:
            return self.hostnames
        return tuple(hostname_key(name, self.listener) for name in self.hostnames)

    @property
    def claims(self) -> tuple[str, ...]:
        """The names that the app reserves: its label and its `hostname_keys`."""
        label = self.served_label
        return self.hostname_keys if label is None else (label, *self.hostname_keys)

    @property
    def routing_config(self) -> AppConfig:
        """The routing config of the app. Apps with the default config share one object."""
        in_kubernetes = is_controller_app(self.app_id)
        # Most apps set nothing, and building a policy for each would slow down loading.
        if not in_kubernetes and _settings_of(self) == _DEFAULT_SETTINGS:
            return DEFAULT_CONFIG
        is_site = self.app_id.startswith(SITE_PREFIX)
        response, idle = self.timeouts.response_headers, self.timeouts.idle
        origins = frozenset(origin.encode() for origin in self.origins)
        if self.access is not None and self.access.llm is not None:
            response, idle = response or LLM_RESPONSE_TIMEOUT, idle or LLM_IDLE_TIMEOUT
        config = AppConfig(
            self.state,
            origins,
            self.cors_passthrough,
            # Kubernetes objects have a rate limit only if they ask for one.
            0 if is_site and self.limit is None else self.limit,
            response_timeout=response,
            idle_timeout=idle,
            sticky=self.sticky,
            plain_http=self.plain_http,
            access=self.access,
            owner=self.owner,
            owner_epoch=self.owner_epoch,
            moving_to=self.moving_to,
            # The Kubernetes controller turns off `plain_http` only if an object asks for TLS.
            https_only=is_site and not self.plain_http,
            acme=self.acme,
            named_policy=self.policy,
            avoid_bad_hosts=self.avoid_bad_hosts,
            sleep_after=self.sleep_after,
            depends_on_visits=self.depends_on_visits,
            # Backends need it too, because a forwarded request names only its backend.
            wide_cookies=in_kubernetes and self.effective_tenant == DEFAULT_TENANT,
        )
        return DEFAULT_CONFIG if config == DEFAULT_CONFIG else config


_IDENTITY_FIELDS: Final = ("app_id", "label", "hostnames", "labels", "tenant")
"""The fields that say which app this is. Any other field may affect the routing config."""
_settings_of: Final = attrgetter(
    *(field.name for field in dataclasses.fields(App) if field.name not in _IDENTITY_FIELDS)
)
_DEFAULT_SETTINGS: Final = _settings_of(App("default"))

APP_CODEC: Final = Codec(App, exclude=("access",))


def register(
    *,
    app_id: str,
    label: str | None = None,
    hostnames: Iterable[str] = (),
    state: str = AppState.ACTIVE,
    origins: Iterable[str] = (),
    labels: Mapping[str, str] | None = None,
    timeouts: Mapping[str, int | None] | None = None,
    sticky: object = None,
    expires_at: str | None = None,
    **other_fields: Any,
) -> App:
    """Build an app in canonical form from the validated fields of an API request."""
    labels = dict(labels or {})
    if labels.get(LABELED_POLICY) != other_fields.get("policy"):
        labels.pop(LABELED_POLICY, None)  # the caller has chosen another policy
    return App(
        app_id,
        label=None if label is None else canonical_label(label),
        hostnames=tuple(sorted(set(map(canonical_pattern, hostnames)))),
        state=AppState(state),
        origins=tuple(sorted(set(map(canonical_origin, origins)))),
        labels=tuple(sorted(labels.items())),
        timeouts=TimeoutOverrides(**timeouts) if timeouts else _DEFAULT_TIMEOUTS,
        sticky=read_sticky(sticky),
        # The stored form has milliseconds, and must read back as an equal record.
        expires_at=parse_unix_time(rfc3339(parse_unix_time(expires_at))) if expires_at else None,
        **other_fields,
    )


def app_key(app_id: str) -> str:
    """Return an app's record key. The ID is hex-encoded to be valid in a NATS subject.

    Keys sort in the byte order of the IDs.
    """
    return f"{APPS}.{app_id.encode().hex()}"


def app_of_key(key: str) -> str | None:
    """Return the app ID for a key built by `app_key`, or None for any other key."""
    kind, _, name = key.partition(".")
    try:
        return check_app_id(bytes.fromhex(name).decode()) if kind == APPS else None
    except ValueError:
        return None


def salvage_names(app_id: str, value: bytes) -> tuple[str | None, tuple[str, ...]]:
    """Extract the label and hostname keys, where possible, from a record that `decode` rejects."""
    try:
        fields = parse_object(value[:MAX_BYTES], MAX_VALUES)
    except ValueError:
        fields = {}
    label, hostnames = fields.get("label"), fields.get("hostnames")
    raw_hostnames = hostnames if isinstance(hostnames, list) else []
    patterns = [name for name in raw_hostnames if isinstance(name, str) and are_patterns([name])]
    if isinstance(listener := fields.get("listener"), str) and listener.isascii():
        return None, tuple(hostname_key(name, listener) for name in patterns)
    return (
        label if isinstance(label, str) and is_label(label) else default_label(app_id),
        tuple(hostname_key(name, None) for name in patterns),
    )


def salvage_deployments(value: bytes) -> frozenset[str]:
    """Extract the deployed apps, where possible, from a catalog that `decode` rejects."""
    try:
        record: Any = parse_object(value[:MAX_BYTES], MAX_VALUES)
        models = record["catalog"]["models"].values()
        return frozenset(
            check_app_id(deployment["app"])
            for deployments in models
            for deployment in deployments
            if "app" in deployment
        )
    except AttributeError, KeyError, TypeError, ValueError:
        return frozenset()


def read_app(stored: Mapping[str, object]) -> App:
    """Parse a stored app. Raises ValueError."""
    fields = dict(stored)
    access = read_access_config(
        {name: fields.pop(name) for name in ACCESS_CONFIG_FIELDS if name in fields}
    )
    return APP_CODEC.load(fields, access=access)


def app_fields(app: App, *, by_alias: bool = False) -> dict[str, Any]:
    """Return an app as JSON values, without optional fields that have their default value."""
    fields = APP_CODEC.dump(app, by_alias=by_alias)
    if app.access is not None:
        fields |= write_access_config(app.access)
        if fields["exposure"] == "auto":
            del fields["exposure"]
    return fields


def write_app(app: App) -> dict[str, Any]:
    """Return the stored fields of an app."""
    return app_fields(app, by_alias=True)


RULES: Final = "rules"
RULE_PARTS: Final = "ruleparts"
PLATFORM: Final = ""
"""Pseudo app ID for the plugins that apply to all apps."""
MAX_PARTS: Final = 7
"""Together with the head record, enough parts for 256 KiB of rules."""
PLATFORM_KEY: Final = "platform"
"""Not valid hex, so it cannot collide with an encoded app ID."""
_AppOrPlatform = AppId | Literal[""]


@dataclass(frozen=True, slots=True)
class RulesHead:
    """The head record of an app's rules, which are stored as canonical JSON.

    Attributes:
        content: The start of the document, which is usually all of it.
        parts: The names of the parts that hold the remainder, in order.
    """

    app_id: _AppOrPlatform
    content: PartContent
    parts: Annotated[PartNames, Field(max_length=MAX_PARTS)] = ()


@dataclass(frozen=True, slots=True)
class RulesPart:
    """One chunk of a rules document that is too large for a single record."""

    app_id: _AppOrPlatform
    name: PartName
    content: PartContent


def rules_key(app_id: str) -> str:
    """Return the record key of an app's rules."""
    return f"{RULES}.{_encode_app_id(app_id)}"


def rules_part_key(app_id: str, name: str) -> str:
    """Return the record key of one part of an app's rules."""
    return f"{RULE_PARTS}.{_encode_app_id(app_id)}.{name}"


def app_key_of_rules(key: str) -> str:
    """Return the app key for a rules key or part key. The platform's key matches no app."""
    return f"{APPS}.{key.partition('.')[2].partition('.')[0]}"


def app_of_rules_key(key: str) -> str | None:
    """Return the app ID for a rules key, or None for any other key."""
    kind, _, rest = key.partition(".")
    if kind != RULES:
        return None
    try:
        return PLATFORM if rest == PLATFORM_KEY else bytes.fromhex(rest).decode()
    except ValueError:
        return None


RULES_CODEC: Final = Codec(RulesHead)
RULES_PART_CODEC: Final = Codec(RulesPart)


def _encode_app_id(app_id: str) -> str:
    return app_id.encode().hex() or PLATFORM_KEY


POLICIES: Final = "policies"


def _check_plugin_list(content: bytes) -> None:
    plugins = parse_object(content).get("plugins")
    if not isinstance(plugins, list) or not all(isinstance(entry, dict) for entry in plugins):
        raise ValueError("must contain a list of plugins")


@dataclass(frozen=True, slots=True)
class Policy:
    """A named list of plugins. `content` is `{"plugins": [...]}` as canonical JSON."""

    tenant: Id
    name: PolicyName
    content: Annotated[PartContent, checked_by(_check_plugin_list)]

    @property
    def key(self) -> str:
        return policy_key(self.tenant, self.name)

    @property
    def plugins(self) -> list[dict[str, Any]]:
        return list(json.loads(self.content)["plugins"])


def injects_secrets(plugins: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether plugins may pass a secret to an app. Password hashes are only compared."""
    others = [entry for entry in plugins if entry.keys().isdisjoint(("basic_auth", "sign_in"))]
    return bool(find_secret_references(json.dumps(others, separators=(",", ":")).encode()))


def policy_key(tenant: str, name: str) -> str:
    """Return the record key of a policy."""
    return f"{POLICIES}.{tenant}.{name}"


def tenant_of_policy_key(key: str) -> str | None:
    """Return the tenant for a key built by `policy_key`, or None for any other key."""
    kind, _, rest = key.partition(".")
    return rest.partition(".")[0] if kind == POLICIES else None
