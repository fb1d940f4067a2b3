"""The settings of a gateway, with defaults and descriptions.

These are the core sections; `compose` adds those of the features. Settings that are marked
`PerMachine` come from the machine's file, and all others from the shared state. Their values refer
to secrets, but contain none, so they may be logged.
"""

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypeVar

from pydantic import (
    AfterValidator,
    ConfigDict,
    Field,
    PrivateAttr,
    ValidationInfo,
    create_model,
    field_validator,
)

from smartgw.base.hostnames import canonical_origin
from smartgw.base.secrets import Reveal
from smartgw.settings.trusted_headers import FROM_PROXIES
from smartgw.settings.values import (
    SECRET_FILE,
    SEED_FILE,
    Access,
    AuditSink,
    Cdn,
    ClusterId,
    CollectorUrl,
    Count,
    DnsName,
    FeatureSection,
    FieldName,
    FilePath,
    FileRule,
    HostPort,
    Id,
    KeysUrl,
    NatsServer,
    NeedsRestart,
    Networks,
    PemCertificates,
    PerMachine,
    PortRange,
    Seconds,
    Section,
    SocketPath,
    Text,
    ValidatorUrl,
    Wait,
    expand_port_range,
    is_keys_url,
    refuse,
    shown,
    split_host_port,
    unique,
)
from smartgw_hosts import keyfile
from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id

ANY_ADDRESS = {"0.0.0.0", "::"}
FeatureSectionT = TypeVar("FeatureSectionT", bound=FeatureSection)
Addresses = tuple[str, ...] | str | None


def _as_tuple(addresses: Addresses) -> tuple[str, ...]:
    return (addresses,) if isinstance(addresses, str) else addresses or ()


class ListenConfig(Section):
    """Addresses that the gateway listens on."""

    http: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=("0.0.0.0:8080",),
        min_length=1,
        description=(
            "Addresses for plain HTTP clients. Defaults to all IPv4 interfaces. Binding a port "
            "below 1024 requires privileges."
        ),
    )
    https: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["0.0.0.0:443"]],
        description=(
            "Addresses for HTTPS clients (HTTP/1.1 and HTTP/2). Requires a certificate from "
            "`[acme]` or `[certs]`."
        ),
    )
    peers: HostPort | None = Field(
        default=None,
        examples=["0.0.0.0:8443"],
        description=(
            "Address for TLS connections from gateways in other clusters, listed in the cluster "
            "directory as an `https://` URL. The certificate is derived from the cluster key. "
            "Gateways listed with an `http://` URL are reached unencrypted on `listen.http`."
        ),
    )
    edge: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["10.0.0.2:8081"]],
        description=(
            "Addresses for your own edge proxy, which identifies each request's tenant and app "
            "in the `X-Tenant-ID` and `X-Gateway-ID` headers."
        ),
    )
    edge_networks: Networks = Field(
        default=(),
        examples=[["10.0.0.0/24"]],
        description="Networks that are allowed to connect to `listen.edge`.",
    )
    private: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["10.0.0.2:8082"]],
        description=(
            "Plain HTTP addresses for callers inside the platform. They serve internal apps and "
            "require no API key or token, so expose them only to a private network."
        ),
    )
    internal: HostPort = Field(
        default="127.0.0.1:9080",
        validate_default=True,
        description=(
            "Address for health checks, metrics and the control API. It reveals every host, so "
            "expose it only to a private network."
        ),
    )
    pool: PortRange | None = Field(
        default=None,
        examples=["0.0.0.0:10000-10031"],
        description=(
            "A range of up to 200 spare ports, which `smartgw gateways listeners` assigns to named "
            "listeners without a restart. Use the same range on all gateways of a cluster."
        ),
    )
    proxy_protocol: bool = Field(
        default=False,
        description=(
            "Require a PROXY protocol header (version 1 or 2) with the client address on every "
            "connection. When enabled, only `proxy.trusted_proxies` and tunnel hosts can connect."
        ),
    )

    @property
    def pool_addresses(self) -> tuple[str, ...]:
        """The `host:port` of each port in `pool`."""
        return () if self.pool is None else expand_port_range(self.pool)

    @field_validator("private")
    @classmethod
    def _check_private_addresses(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        for address in addresses:
            host, port = split_host_port(address)
            if not host.strip("0.:"):  # any spelling of 0.0.0.0 or ::
                refuse(
                    f"{address} would let every network call all apps without a credential",
                    f'use the address of a private interface, such as "10.0.0.2:{port}"',
                )
        return addresses

    @field_validator("https", "peers", "edge", "private", "internal", "pool")
    @classmethod
    def _check_address_conflicts(cls, value: Addresses, info: ValidationInfo) -> Addresses:
        suggested_ports = {"https": "443", "peers": "8443", "edge": "8081", "private": "8082"}
        suggested_port = suggested_ports.get(info.field_name or "", "9080")
        addresses = _as_tuple(value)
        if info.field_name == "pool" and addresses:
            addresses = expand_port_range(addresses[0])
            suggested_port = "10000-10031"
        for address in addresses:
            host, port = split_host_port(address)
            for name in ("http", "https", "peers", "edge", "private", "internal"):
                for other in _as_tuple(info.data.get(name)):
                    other_host, other_port = split_host_port(other)
                    if port == other_port != 0 and (
                        host == other_host or {host, other_host} & ANY_ADDRESS
                    ):
                        refuse(
                            f"{address} is already used by listen.{name}",
                            f"use another port, such as {suggested_port}",
                        )
        return value


def _check_nkey_seed(path: str, table: Mapping[str, Any]) -> None:
    with suppress(OSError):
        if re.fullmatch(rb"SU[A-Z2-7]{56}", Path(path).read_bytes()[:200].strip()):
            return
    refuse(
        f"{shown(path)} does not contain a NATS user seed",
        "write the one line that `nk -gen user` prints, beginning with SU",
    )


def _check_nats_credentials(path: str, table: Mapping[str, Any]) -> None:
    if table.get("nkey_seed_file") is not None:
        refuse("cannot be combined with nats.nkey_seed_file", "remove one of the two settings")
    try:
        NatsCredentials.parse(Path(path).read_text())
    except (OSError, ValueError):
        refuse(
            f"{shown(path)} does not contain NATS credentials",
            "use a .creds file with a user JWT and a seed, as `nsc generate creds` prints it",
        )


_NKEY_SEED_FILE = FileRule(mode=0o600, check=_check_nkey_seed)
_NATS_CREDENTIALS_FILE = FileRule(mode=0o600, check=_check_nats_credentials)


class NatsConfig(Section):
    """The connection to NATS, where hosts announce themselves."""

    servers: Annotated[tuple[NatsServer, ...], AfterValidator(unique)] = Field(
        default=("nats://127.0.0.1:4222",),
        min_length=1,
        description=(
            "NATS server URLs, nearest first. List every server in the NATS cluster so that the "
            "gateway can fail over."
        ),
    )
    nkey_seed_file: Annotated[FilePath | None, _NKEY_SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/bus.seed"],
        description=(
            "File containing the NKey seed used to authenticate to NATS. Must be readable only "
            "by its owner. If unset, the gateway connects anonymously."
        ),
    )
    credentials_file: Annotated[FilePath | None, _NATS_CREDENTIALS_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/gateway.creds"],
        description=(
            "A `.creds` file for NATS servers that use JWT authentication, instead of "
            "`nkey_seed_file`. Must be readable only by its owner. It is read for each connection."
        ),
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/bus-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `tls://` servers. Defaults to the system "
            "trust store."
        ),
    )


class DiscoveryConfig(Section):
    """Host discovery and liveness."""

    heartbeat_interval: Seconds = Field(
        default=5.0,
        description=(
            "Expected seconds between the heartbeats of direct hosts. This does not change how "
            "often hosts send them, which is every 5 seconds by default, so a lower value can "
            "remove healthy hosts. A starting gateway may wait this long before it is ready."
        ),
    )
    max_missed_heartbeats: Count = Field(
        default=3,
        description=(
            "Number of missed heartbeats after which a host is marked unhealthy. A lower value "
            "reacts sooner, but a lost message may then remove a healthy host."
        ),
    )
    unhealthy_ttl: Seconds = Field(
        default=300.0,
        description=(
            "Seconds that an unhealthy host stays in the status output. The host receives no "
            "traffic during this time."
        ),
    )
    reverify_interval: Seconds = Field(
        default=60.0,
        description=(
            "Seconds between identity challenges to a healthy host. A lower value detects a lost "
            "key sooner, but each challenge costs a signature."
        ),
    )
    max_clock_skew: Seconds = Field(
        default=30.0,
        description=(
            "Maximum difference in seconds between a message's timestamp and the gateway's "
            "clock. A higher value tolerates inaccurate clocks but widens the replay window."
        ),
    )
    max_hosts: Count = Field(
        default=50_000,
        description=("Maximum number of direct hosts and containers. Each takes about 2 KiB."),
    )


class UpstreamConfig(Section):
    """Connections to hosts."""

    connect_timeout: Seconds = Field(
        default=1.0,
        description=(
            "Connect timeout in seconds. A higher value tolerates slow networks but delays "
            "failover to another host."
        ),
    )
    challenge_timeout: Seconds = Field(
        default=2.0,
        description="Identity challenge timeout in seconds. A higher value tolerates busy hosts, "
        "but delays the first request on a connection.",
    )
    probe_after: Seconds = Field(
        default=2.0,
        description=(
            "Seconds without a response before a host or peer is probed on a separate "
            "connection. If the probe gets no response within `challenge_timeout`, read requests "
            "are sent elsewhere. A higher value sends fewer probes but leaves clients waiting "
            "longer on a frozen host. Capped at a quarter of `timeouts.response_headers`."
        ),
    )
    idle_timeout: Seconds = Field(
        default=60.0,
        description=(
            "Seconds before an idle connection is closed. A higher value means fewer challenges. "
            "Keep it below the hosts' keep-alive timeout."
        ),
    )
    max_connections_per_host: Count = Field(
        default=512,
        description=(
            "Maximum number of connections to one host or peer gateway. Additional requests are "
            "queued fairly across apps. WebSockets and other long-lived streams do not count."
        ),
    )
    restart_timeout: float = Field(
        default=10.0,
        ge=0,
        le=300,
        description=(
            "Seconds for which requests that nothing else can serve wait for a restarting app or "
            "host. With 0, they wait only for a tunnel that is reconnecting."
        ),
    )
    url_check_interval: Seconds = Field(
        default=10.0,
        description="Seconds between health checks of an upstream URL in an app's rules.",
    )
    url_ejection_time: Seconds = Field(
        default=10.0,
        description=(
            "Seconds for which an upstream URL in an app's rules receives no traffic after "
            "failing to respond to five consecutive requests."
        ),
    )
    tls_ca: PemCertificates | None = Field(
        default=None,
        examples=["@ca.pem"],
        description=(
            "PEM text of the CA certificates for verifying `https` hosts. Defaults to the "
            "system trust store."
        ),
    )


def _key_set(value: str) -> str:
    # Imported lazily, because workers also load the settings and most never verify tokens.
    from smartgw.base.jwks import InvalidKeySet, parse_keys

    try:
        parse_keys(value.encode())
    except InvalidKeySet as error:
        refuse(str(error), "use the JSON text of a JWK set with public keys")
    return value


class IssuerConfig(Section):
    """A trusted token issuer."""

    issuer: Text = Field(
        examples=["https://id.example"],
        description="The exact value of the `iss` claim in this issuer's tokens.",
    )
    audience: Text = Field(
        default="smartgw",
        description=(
            "The required `aud` claim. Use a value specific to the gateway so that tokens issued "
            "for other services are rejected."
        ),
    )
    jwks: Annotated[str, AfterValidator(_key_set)] | None = Field(
        default=None,
        examples=["@issuer.jwks.json"],
        description=(
            "The issuer's public keys, as the JSON text of a JWK set. `smartgw debug dev-tokens "
            "init` creates one."
        ),
    )
    jwks_url: KeysUrl | None = Field(
        default=None,
        validate_default=True,
        examples=["https://id.example/.well-known/jwks.json"],
        description=(
            "URL of the issuer's JWK set, as an alternative to `jwks`. It is fetched at "
            "startup, every five minutes, and when a token has an unknown key (at most every ten "
            "seconds). If a fetch fails, the previous keys remain valid. If neither setting is "
            "given, the URL is discovered from the issuer's `/.well-known/openid-configuration`."
        ),
    )
    roles: Annotated[
        tuple[Literal["service", "session", "caller"], ...], AfterValidator(unique)
    ] = Field(
        default=("session",),
        min_length=1,
        description=(
            'Roles that this issuer\'s tokens may have: "service" has full control, "session" is '
            'a signed-in user, and "caller" can only call apps. A token states its role in the '
            '`role` claim, which is optional for "caller" and for an issuer with a single role.'
        ),
    )
    permissions: tuple[
        Literal["read", "write", "rollout", "approve", "gateways", "domains", "admin"], ...
    ] = Field(
        default=("read", "write", "rollout", "approve", "gateways"),
        description=(
            "Upper bound on the API permissions of this issuer's service tokens, regardless of "
            'their claims. Add "admin" to let them manage API tokens and machines.'
        ),
    )
    role_claim: Text = Field(
        default="roles",
        examples=["realm_access.roles"],
        description=(
            "The claim that holds a caller's roles, which apps refer to in `callers`. Its value "
            "is a list or a space-separated string. Use dots for nested claims."
        ),
    )
    cookie: FieldName | None = Field(
        default=None,
        examples=["session"],
        description=(
            "Name of a cookie that carries this issuer's tokens in browsers. The cookie is "
            "accepted for GET requests and for requests from the app's own pages."
        ),
    )

    tls_ca: PemCertificates | None = Field(
        default=None,
        examples=["@ca.pem"],
        description=(
            "PEM text of the CA certificates for verifying the issuer's URLs. Defaults to the "
            "system trust store."
        ),
    )

    @field_validator("jwks_url")
    @classmethod
    def _check_single_source(cls, value: str | None, info: ValidationInfo) -> str | None:
        if "jwks" not in info.data:
            return value  # the invalid key set is reported instead
        keys = info.data["jwks"]
        issuer = info.data.get("issuer", "")
        if value is not None and keys is not None:
            refuse(
                "cannot be combined with jwks",
                'write one of the two: jwks = "@issuer.jwks.json"',
            )
        if value is None and keys is None and not is_keys_url(issuer):
            refuse(
                (
                    "is required unless jwks is set or issuer is an https URL that supports "
                    "discovery"
                ),
                'write jwks = "@issuer.jwks.json"',
            )
        return value


class AuthConfig(Section):
    """API authentication."""

    max_clock_skew: Wait = Field(
        default=30.0,
        le=300.0,
        description=(
            "Maximum clock difference in seconds between token issuers and the gateway. Expired "
            "tokens are accepted for this long."
        ),
    )
    control_on_hostnames: bool = Field(
        default=True,
        description=(
            "Serve the control API on the gateway's public `hostnames`. If false, it is "
            "available only on the internal listener."
        ),
    )
    trusted_terminators: Networks = Field(
        default=(),
        examples=[["127.0.0.1/32"]],
        description=(
            "Networks of proxies that terminate TLS in front of the internal listener and "
            "forward remote gateways' client certificates in the `Client-Cert` header. Any "
            "client in these networks can claim any certificate."
        ),
    )
    issuer: tuple[IssuerConfig, ...] = Field(
        default=(),
        max_length=16,
        description=(
            "Trusted token issuers, one `[[auth.issuer]]` table each. API tokens and the local "
            "operator token work without an issuer."
        ),
    )

    @field_validator("issuer")
    @classmethod
    def _check_unique_issuers(cls, value: tuple[IssuerConfig, ...]) -> tuple[IssuerConfig, ...]:
        unique(tuple(each.issuer for each in value))
        return value


def _origin(value: str) -> str:
    try:
        return canonical_origin(value)
    except ValueError:
        refuse(
            f"{shown(value)} is not a valid origin", "write https:// and a hostname, without a path"
        )


class DashboardConfig(Section):
    """The web dashboard."""

    public: bool = Field(
        default=False,
        description=(
            "Also serve the dashboard at the gateway's `hostnames`, over HTTPS only. Operators and "
            "tenants sign in there with an API token, or through the provider in `[oidc]`."
        ),
    )
    origins: Annotated[
        tuple[Annotated[str, AfterValidator(_origin)], ...], AfterValidator(unique)
    ] = Field(
        default=(),
        max_length=16,
        examples=[["https://ops.example.com"]],
        description=(
            "Origins at which a single sign-on proxy exposes the dashboard. The proxy must add a "
            "token from a configured issuer. Any page on these origins can act with that token's "
            "permissions."
        ),
    )


class TimeoutsConfig(Section):
    """Timeouts in seconds."""

    request_headers: Seconds = Field(
        default=10.0,
        description=(
            "Time allowed to receive the request line and headers. A lower value disconnects "
            "slow clients sooner; a higher value tolerates poor mobile networks."
        ),
    )
    request_body_idle: Seconds = Field(
        default=30.0,
        description=(
            "Idle timeout while receiving a request body. It does not limit the total upload time."
        ),
    )
    keepalive: Seconds = Field(
        default=75.0,
        description=(
            "Idle timeout for client connections. Keep it above the idle timeout of any load "
            "balancer in front of the gateway."
        ),
    )
    response_headers: Seconds = Field(
        default=60.0,
        description=(
            "Time allowed for an app to send response headers, across all attempts. Override it "
            "per app with `smartgw apps set APP --timeout SECONDS`."
        ),
    )
    response_body_idle: Seconds = Field(
        default=60.0,
        description=(
            "Idle timeout while receiving a response body. Event streams must send data or a "
            "comment more often than this."
        ),
    )
    websocket_idle: Seconds = Field(
        default=600.0,
        description="Idle timeout for WebSocket connections.",
    )


class LimitsConfig(Section):
    """Limits on clients and requests."""

    header_bytes: Count = Field(
        default=32_768,
        description=(
            "Maximum combined size of the request line and headers. A higher value allows larger "
            "cookies, but each connection may use this much memory."
        ),
    )
    headers: Count = Field(
        default=100,
        description="Maximum number of headers in a request.",
    )
    header_line_bytes: Count = Field(
        default=16_384,
        validate_default=True,
        description=(
            "Maximum size of a single header, up to `header_bytes`. Many apps have their own "
            "limit of 8 KiB."
        ),
    )
    uri_bytes: Count = Field(
        default=8192,
        validate_default=True,
        description="Maximum size of the request URI, up to `header_bytes`.",
    )
    connections_per_address: Count = Field(
        default=1000,
        description="Maximum number of connections from one client address. Many people may share "
        "one address behind NAT.",
    )
    connections: PerMachine[Count] = Field(
        default=50_000,
        description=(
            "Maximum number of client connections, lowered automatically to fit the file "
            "descriptor limit. Each connection needs two descriptors and may use "
            "`limits.header_bytes` of memory. One address can use at most half of the capacity "
            "that other clients leave unused."
        ),
    )
    requests: PerMachine[Count] = Field(
        default=20_000,
        description=(
            "Maximum number of concurrent requests; additional requests get a 503. One app can "
            "use at most half of the capacity that other apps leave unused, so a slow app cannot "
            "starve them."
        ),
    )
    buffered_body_bytes: PerMachine[Count] = Field(
        default=268_435_456,
        description=(
            "Maximum total size of the model request bodies that a process buffers before "
            "forwarding them; additional requests get a 503. One client can use at most half of "
            "the space that other clients leave unused."
        ),
    )
    memory_mib: PerMachine[Count | None] = Field(
        default=None,
        description=(
            "Memory limit in MiB. Above 90% of the limit, new connections get a 503 until usage "
            "falls below 80%. Above 95%, all new requests get a 503. Defaults to the cgroup or "
            "system limit, if any."
        ),
    )

    @field_validator("header_line_bytes", "uri_bytes")
    @classmethod
    def _check_within_header_limit(cls, value: int, info: ValidationInfo) -> int:
        head = info.data.get("header_bytes", value)
        if value > head:
            refuse(f"{value} is above limits.header_bytes, {head}", f"use at most {head}")
        return value


class ProxyConfig(Section):
    """Trusted proxies, protocol upgrades and header handling."""

    trusted_proxies: PerMachine[Networks] = Field(
        default=(),
        examples=[["10.0.0.0/8"]],
        description=(
            "Networks of load balancers whose `X-Forwarded-*` and `Forwarded` headers are "
            "trusted. Any client in these networks can spoof its address."
        ),
    )
    cdns: Annotated[tuple[Cdn, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["cloudflare", "198.51.100.0/24"]],
        description=(
            "CDNs in front of the gateways, as networks or `cloudflare`. Unlike a trusted proxy, "
            "a CDN is trusted only for the public address that it appends to `X-Forwarded-For`, "
            "because it passes on the other headers that a visitor sends."
        ),
    )
    upgrades: Annotated[tuple[str, ...], AfterValidator(unique)] = Field(
        default=("websocket",),
        description=(
            "Protocols that a connection may be upgraded to. The gateway relays upgraded traffic "
            "without inspecting it. h2c and TLS are never allowed. An upgrade request may use "
            "any method (GET for WebSocket). If it has a body, it is forwarded without the "
            "`Upgrade` header."
        ),
    )
    removed_headers: Annotated[tuple[FieldName, ...], AfterValidator(unique)] = Field(
        default=FROM_PROXIES,
        description=(
            "Request headers that apps commonly trust from a proxy. They are removed unless the "
            "request comes from `proxy.trusted_proxies`. A trailing `*` matches any suffix. "
            "Remove an entry only if an app uses that header for another purpose."
        ),
    )

    default_catalog: Annotated[str, AfterValidator(check_app_id)] | None = Field(
        default=None,
        examples=["models"],
        description="The catalog that serves model calls addressed to an IP address or "
        "`localhost`, for clients that cannot resolve its hostname.",
    )
    cache_salt_header: FieldName = Field(
        default="x-smartgw-cache-salt",
        examples=["X-Cache-Salt"],
        description=(
            "Request header that passes the prompt cache salt to model hosts. Clients cannot set "
            "it."
        ),
    )
    media_salt_header: FieldName = Field(
        default="x-smartgw-media-salt",
        examples=["X-Media-Salt"],
        description=(
            "Request header that passes the cache salt for images, audio and video to model "
            "hosts. Clients cannot set it."
        ),
    )

    @field_validator("upgrades")
    @classmethod
    def _check_upgrade_protocols(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for name in value:
            if not re.fullmatch(r"[A-Za-z0-9._+-]{1,64}(/[A-Za-z0-9._+-]{1,64})?", name):
                refuse(
                    f"{shown(name)} is not a protocol", 'use a value like "websocket" or "SPDY/3.1"'
                )
            protocol = name.lower().partition("/")[0]
            if protocol in ("h2c", "h2", "http") or protocol.startswith("tls"):
                refuse(f"{shown(name)} would let requests bypass the gateway", "remove it")
        return value


def _bucket_name(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", value):
        refuse("is not a bucket name", 'use 1 to 64 letters, digits, - and _, such as "smartgw"')
    return value


Bucket = Annotated[str, AfterValidator(_bucket_name)]


def _public_key(value: str) -> str:
    try:
        return PublicKey.parse(value).text
    except ValueError:
        refuse(
            "is not a public key",
            "write it as `smartgw gateways create` prints it: ed25519:...",
        )


class IdentityConfig(Section):
    """The cluster key, shared by all gateways in the cluster."""

    seed_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/cluster.seed"],
        description=(
            "File containing the cluster key's seed, readable only by its owner. Create it with "
            "`smartgw debug keypairs create`. The key authenticates the cluster to its peers and "
            "signs the files in `state.dir`. If unset, the gateway generates a key of its own in "
            "that directory."
        ),
    )


class StateConfig(Section):
    """Shared state, and the local files that persist across restarts."""

    dir: Annotated[FilePath | None, FileRule(may_be_missing="folder")] = Field(
        default=None,
        examples=["/var/lib/smartgw"],
        description=(
            "Directory for snapshots of the host table and shared state, which let the gateway "
            "start while NATS is unavailable (after verifying each host). If unset, the gateway "
            "returns 503 until it connects to NATS. Each gateway needs its own directory."
        ),
    )
    bucket: Bucket = Field(
        default="smartgw",
        description=(
            "JetStream key-value bucket that holds the shared state: apps, enrollments, domains "
            "and zones. It is created if missing, and can be shared across clusters."
        ),
    )
    replicas: Literal[1, 3, 5] = Field(
        default=1,
        description="Number of NATS servers that store the bucket, if this gateway creates it. Use"
        " 3 in a NATS cluster, to tolerate the loss of one server.",
    )
    sources: Annotated[tuple[ValidatorUrl, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=16,
        examples=[["https://api.smart-app.example"]],
        description=(
            "API URLs of gateways in this cluster. Setting this makes the gateway a remote "
            "gateway, which fetches signed bundles for its tenants from these URLs instead of "
            "using the bucket."
        ),
    )
    public_keys: tuple[Annotated[str, AfterValidator(_public_key)], ...] = Field(
        default=(),
        validate_default=True,
        max_length=2,
        examples=[["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"]],
        description=(
            "Remote gateways only: the cluster's public key, used to verify bundles. List both "
            "keys during a key rotation."
        ),
    )
    token_file: Annotated[FilePath | None, SECRET_FILE] = Field(
        default=None,
        validate_default=True,
        examples=["/etc/smartgw/gateway.token"],
        description=(
            "Remote gateways only: file containing the token from `smartgw gateways "
            "create`, readable only by its owner. A new token takes effect without a restart."
        ),
    )
    cert_file: Annotated[FilePath | None, FileRule(mode=0o640)] = Field(
        default=None,
        examples=["/etc/smartgw/gateway.pem"],
        description=(
            "Remote gateways only: PEM file containing a client certificate and its private key."
        ),
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/sources-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `state.sources`. Defaults to the system "
            "trust store."
        ),
    )

    @field_validator("public_keys", "token_file")
    @classmethod
    def _check_remote_credentials(cls, value: object, info: ValidationInfo) -> object:
        sources = info.data.get("sources")
        if sources and not value:
            fix = "write the settings that `smartgw gateways create` prints"
            refuse("is missing, and state.sources needs it", fix)
        if value and sources == ():
            refuse("applies only to a remote gateway", "set state.sources, or remove this setting")
        return value

    @field_validator("sources")
    @classmethod
    def _check_remote_dir(cls, value: object, info: ValidationInfo) -> object:
        if value and info.data.get("dir", "") is None:
            fix = "set state.dir to a directory that persists across restarts"
            refuse("needs state.dir, where a remote gateway keeps its own key", fix)
        return value


class EncryptionConfig(Section):
    """Encryption of secrets in the shared state."""

    key_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/vault.seed"],
        description="File with the key that encrypts private keys in the shared state. Create it "
        "with `smartgw debug keypairs create --encryption`. It must be the same for all gateways "
        "that share `state.bucket`, and is rejected on a remote gateway. "
        "By default `identity.seed_file` is used, which is enough for a single "
        "cluster.",
    )
    secondary_key_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/vault-new.seed"],
        description=(
            "A second key that is used only for decryption. To rotate keys, set the new key here "
            "on every gateway, then swap the two keys."
        ),
    )


class AccessConfig(Section):
    """Access control for restricted apps."""

    max_staleness: Seconds = Field(
        default=86_400.0,
        description=(
            "Seconds for which the last known keys and rules are used while the shared state is "
            "unavailable. After that, restricted apps return 503 `access_policy_stale`."
        ),
    )


class PeersConfig(Section):
    """The cluster directory. Without a directory, the cluster runs standalone."""

    file: PerMachine[Annotated[FilePath | None, FileRule(may_be_missing="file")]] = Field(
        default=None,
        examples=["/etc/smartgw/clusters.json"],
        description=(
            "File that lists the clusters. Changes take effect within a second. Use the same "
            "file on every gateway in every cluster. Set either this or `peers.validators`."
        ),
    )
    validators: PerMachine[Annotated[tuple[ValidatorUrl, ...], AfterValidator(unique)]] = Field(
        default=(),
        max_length=16,
        examples=[["https://api.smart-app.example"]],
        description=(
            "URLs that serve the cluster list: gateways that have the file, or any web server. "
            "The first valid list is used, so use the same order on all gateways. These servers "
            "determine which cluster owns each app and must be trusted."
        ),
    )
    poll_interval: Seconds = Field(
        default=5.0,
        description=(
            "Seconds between requests to the validators. A lower value propagates changes sooner "
            "but sends more requests."
        ),
    )
    grace_period: Seconds = Field(
        default=30.0,
        validate_default=True,
        description=(
            "Seconds to keep using the last valid list when no source responds. After that, "
            "ownership is unknown and each cluster serves all requests locally. A higher value "
            "survives longer outages but also keeps a removed cluster listed longer."
        ),
    )
    tls_ca: PerMachine[FilePath | None] = Field(
        default=None,
        examples=["/etc/smartgw/validators-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `https` validators. Defaults to the "
            "system trust store."
        ),
    )

    @field_validator("validators")
    @classmethod
    def _check_single_source(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        if value and info.data.get("file") is not None:
            refuse("cannot be combined with peers.file", "set only one of them")
        return value

    @field_validator("grace_period")
    @classmethod
    def _check_exceeds_poll_interval(cls, value: float, info: ValidationInfo) -> float:
        interval = info.data.get("poll_interval", 0.0)
        if value <= interval:
            refuse(
                f"{value:g} is not greater than peers.poll_interval, {interval:g}",
                "write several times the interval, such as 30",
            )
        return value


Requests = Annotated[Count, Field(le=1_000_000_000)]
_SCHEMES = "valkey://host:6379, valkeys://host:6379 for TLS, or unix:///run/valkey.sock"


def _redis_server(value: str) -> str:
    # Never show the value, because it may contain a password.
    if "@" in value:
        refuse(
            "the Redis URL contains a username or password, which would appear in logs",
            "use redis.password_file and redis.username instead",
        )
    match = re.fullmatch(r"(?:valkey|redis)s?://([^/?#]+)(?:/[0-9]{0,4})?", value)
    if match is None and re.fullmatch(r"unix:///[^\0?#]{1,106}", value):
        return value
    try:
        split_host_port(match[1] if match else "")
    except ValueError:
        refuse("invalid Redis URL", f"write {_SCHEMES}")
    return value


def _redis_name(value: str) -> str:
    if not re.fullmatch(r"[!-~]{1,256}", value):
        refuse(
            "must be 1 to 256 printable ASCII characters without spaces",
            'use a value like "smartgw"',
        )
    return value


RedisServer = Annotated[str, AfterValidator(_redis_server)]
RedisName = Annotated[str, AfterValidator(_redis_name)]


class RateLimitsConfig(Section):
    """Rate limits per caller: an IPv4 address or an IPv6 /48."""

    requests: Requests = Field(
        default=600,
        description=(
            "Maximum requests per window from one caller to one app, unless the app sets its own "
            "limit. `smartgw init` and the demo set this to 6,000, because a page can load "
            "hundreds of files and many users may share an address."
        ),
    )
    unknown_hostname_requests: Requests = Field(
        default=100,
        description=(
            "Maximum number of malformed or unknown-hostname requests per caller in each window. "
            "A higher value allows faster hostname enumeration."
        ),
    )
    api_requests: Requests = Field(
        default=600,
        description="Maximum requests per window from one caller to the gateway's own `hostnames`.",
    )
    service_requests: Requests = Field(
        default=6000,
        description=(
            "Maximum API requests per window from one service to one gateway, from any address."
        ),
    )
    dns_queries: Requests = Field(
        default=120,
        description=(
            "Maximum DNS queries per window that one session can make through the API, from any "
            "address. Services are limited by `rate_limits.service_requests` instead."
        ),
    )
    dns_queries_per_day: Requests = Field(
        default=10_000,
        description="Maximum DNS queries per day (UTC) that one session can make through the API.",
    )
    window: Annotated[Seconds, Field(ge=1, le=3600)] = Field(
        default=60.0,
        description=(
            "Length of the sliding window in seconds, tracked with a resolution of 1/240 of its "
            "length. A longer window tolerates bursts, but rejected callers wait longer."
        ),
    )
    max_callers: PerMachine[NeedsRestart[Annotated[Count, Field(ge=1000)]]] = Field(
        default=200_000,
        description=(
            "Maximum number of callers that each process tracks individually per tenant; the "
            "limit across all tenants is twice this. Each caller uses 300 bytes to 1.3 KiB. "
            "During a flood, a tenant's additional callers share windows."
        ),
    )


class RedisConfig(Section):
    """Redis (6.2 or later) or Valkey, for sharing rate limits between processes."""

    servers: Annotated[tuple[RedisServer, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=16,
        examples=[["valkey://10.0.0.5:6379"]],
        description=(
            "URLs of the Redis servers that hold the cluster's counters. Required for a cluster "
            "with several gateways, and for a gateway with several workers. If unset, the gateway "
            "counts in memory."
        ),
    )
    mode: Literal["standalone", "sentinel", "cluster"] = Field(
        default="standalone",
        validate_default=True,
        description=(
            'What `redis.servers` points to: a "standalone" server, "sentinel" processes, or the '
            'nodes of a Redis "cluster". In a Redis Cluster, all counters are stored on one node.'
        ),
    )
    sentinel_primary: RedisName | None = Field(
        default=None,
        validate_default=True,
        examples=["counters"],
        description=(
            'Name of the primary that the Sentinels monitor. Required in "sentinel" mode and not '
            "allowed otherwise."
        ),
    )
    username: RedisName | None = Field(
        default=None,
        examples=["smartgw"],
        description="Redis username. If only a password is set, the default user is used.",
    )
    password_file: Annotated[FilePath | None, SECRET_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/store.password"],
        description="File containing the password on its first line, readable only by its owner. "
        "If unset, the gateway connects without authentication.",
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/store-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `valkeys://` servers. Defaults to the "
            "system trust store."
        ),
    )
    timeout: Annotated[Seconds, Field(le=1)] = Field(
        default=0.25,
        description=(
            "Seconds that a request may wait for Redis. After a timeout, each process falls back "
            "to counting locally until Redis responds in time again."
        ),
    )
    max_keys_per_tenant: Annotated[Count, Field(ge=1000)] = Field(
        default=250_000,
        description=(
            "Maximum number of Redis keys per tenant when there are several tenants. Beyond this "
            "limit, the tenant's new callers are rate limited locally in each process, and their "
            "requests that need a budget get a 503."
        ),
    )

    @field_validator("mode")
    @classmethod
    def _check_servers_match_mode(cls, value: str, info: ValidationInfo) -> str:
        servers = info.data.get("servers", ())
        if value == "standalone" and len(servers) > 1:
            refuse(
                "standalone mode supports only one server",
                'set mode = "sentinel" or "cluster", or name one server',
            )
        if value != "standalone" and not servers:
            refuse(f'"{value}" without servers', "list them in redis.servers")
        if len({server.startswith(("valkeys:", "rediss:")) for server in servers}) > 1:
            refuse(
                "redis.servers mixes TLS and plaintext URLs", "use the same scheme for all servers"
            )
        if value == "cluster" and any(re.search(r":\d+/[1-9]", server) for server in servers):
            refuse("a Redis Cluster has no numbered databases", "write the servers without /N")
        return value

    @field_validator("sentinel_primary")
    @classmethod
    def _check_sentinel_primary(cls, value: str | None, info: ValidationInfo) -> str | None:
        kind = info.data.get("mode", "standalone")
        if (value is not None) != (kind == "sentinel"):
            refuse(
                "is required in sentinel mode"
                if value is None
                else f'is not allowed with mode = "{kind}"',
                'set sentinel_primary = "counters"'
                if value is None
                else "remove redis.sentinel_primary",
            )
        return value


class PluginsConfig(Section):
    """Custom Python plugins."""

    dir: PerMachine[Annotated[FilePath | None, FileRule(may_be_missing="folder")]] = Field(
        default=None,
        examples=["/etc/smartgw/plugins"],
        description=(
            "Directory of Python plugin files, which rules refer to with the `python` plugin. "
            "Changes take effect within a second."
        ),
    )
    timeout: Seconds = Field(
        default=0.05,
        description=(
            "Timeout in seconds for a plugin call. Calls are serialized, so a higher value lets "
            "a slow plugin delay more requests."
        ),
    )
    max_memory_bytes: Annotated[Count, Field(ge=64 << 20)] = Field(
        default=256 << 20,
        description=(
            "Memory limit for each plugin process. Each worker runs one process per plugin file."
        ),
    )
    max_pending_requests: Count = Field(
        default=100,
        description=(
            "Maximum number of requests per worker that can wait for one plugin. Additional "
            "requests get a 503."
        ),
    )


class LogConfig(Section):
    """The access log, audit log and gateway log."""

    access: NeedsRestart[Access] = Field(
        default="stdout",
        description='Destination of the access log, with one JSON line for each request: "stdout" '
        '(or "-"), "off", or an absolute path. If the disk is slow, lines are dropped and counted.',
    )
    audit: NeedsRestart[AuditSink] = Field(
        default="stderr",
        description="Destination of the audit log, with one JSON line for each change through the "
        'API: "stderr", "stdout", "off", or an absolute path. Each change waits up to two'
        " seconds for its line to be written. Lines that cannot be written are counted.",
    )
    level: Literal["debug", "info", "warning", "error"] = Field(
        default="info",
        description=(
            'Level of the gateway\'s log on stderr. "debug" is for troubleshooting only, because '
            "it adds overhead to every NATS message."
        ),
    )


class ProcessesConfig(Section):
    """Worker processes, graceful shutdown and zero-downtime upgrades."""

    workers: NeedsRestart[Annotated[Count, Field(le=256)]] = Field(
        default=1,
        description=(
            "Number of worker processes; one per core is usually best. Each worker has its own "
            "upstream connections and limits. With more than one worker, a separate control "
            "process supervises them, and `redis.servers` is required."
        ),
    )
    handover_socket: NeedsRestart[SocketPath | None] = Field(
        default=None,
        examples=["/run/smartgw/handover.sock"],
        description=(
            "Unix socket over which a running gateway hands its listening sockets to a new "
            "`smartgw serve` with the same path, so that upgrades drop no connections. Only the "
            "gateway's user may have access to its directory."
        ),
    )
    shutdown_delay: Wait = Field(
        default=10.0,
        description=(
            "Seconds for which a stopping gateway reports not ready while still accepting "
            "connections, so that load balancers can remove it. Use 0 if there is no load "
            "balancer. A gateway that is listed in a `GATEWAYS` DNS record also waits for the "
            "record's TTL."
        ),
    )
    drain_timeout: Seconds = Field(
        default=5.0,
        description=(
            "Seconds that requests and streams have to finish after a stopping gateway has stopped "
            "accepting connections. A restart can take this much longer. WebSockets receive a "
            "close frame shortly before the timeout. Set your service manager's stop timeout above "
            "this plus `shutdown_delay`."
        ),
    )
    stream_drain_timeout: Wait = Field(
        default=300.0,
        description=(
            "Seconds that streams and other long requests have to finish when no restart is "
            "waiting for them: after a new process has taken over in an upgrade, and after "
            "`smartgw gateways drain`. They always get at least `drain_timeout`."
        ),
    )


class TracesConfig(Section):
    """OpenTelemetry request tracing. Disabled by default."""

    url: CollectorUrl | None = Field(
        default=None,
        examples=["http://127.0.0.1:4318/v1/traces"],
        description=(
            "The collector's OTLP/HTTP endpoint. Spans include hostnames and paths but not query "
            "strings. If unset, `traceparent` is forwarded unchanged."
        ),
    )
    sample_rate: float = Field(
        default=0.01,
        ge=0,
        le=1,
        allow_inf_nan=False,
        description=(
            "Fraction of requests without a valid `traceparent` header to trace. Other requests "
            "follow that header's sampled flag."
        ),
    )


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

    def section(self, kind: type[FeatureSectionT]) -> FeatureSectionT:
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
