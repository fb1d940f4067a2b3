"""Request and response bodies of the host API."""

from typing import Annotated, Literal

from pydantic import Field

from smartgw.control.api.fields import (
    Id,
    Model,
    NextCursor,
    Page,
    StoredObject,
    StoredPage,
    Time,
    judged,
    unix_of,
)
from smartgw.features.hosts.records import MAX_PATTERNS, AppPatterns, Digest, HostPrefix, TokenUses
from smartgw_hosts.protocol.identity import PublicKey


class HostBrief(Model):
    """A verified host, in brief."""

    host_id: str = Field(examples=["shop-1"])
    state: str = Field(examples=["healthy"])
    region: str = Field(examples=["fra"])


class HostBriefs(Model):
    """A page of hosts in brief."""

    hosts: list[HostBrief]
    next_cursor: NextCursor


class RefusedApp(Model):
    """An app that a host announced and may not serve."""

    app_id: str = Field(examples=["bank"])
    reason: str = Field(examples=["app_not_enrolled"])


class HostTunnel(Model):
    """A connection that a host has opened to a process of this gateway."""

    place: str = Field(examples=["6823ecc60d4b29a6"], description="The id of the process.")
    since: Time
    seconds: float = Field(examples=[12.5], description="How long it has stood.")
    round_trip: float | None = Field(examples=[0.012], description="Seconds of the last PING.")


class HostFull(HostBrief):
    """A host in full."""

    reason: str = Field(examples=["verified"])
    detail: str = Field(examples=[""])
    since: Time
    since_seconds: float = Field(examples=[12.5])
    verified_at: Time | None
    address: str = Field(examples=["http://10.0.0.5:9000"])
    pending_address: str | None = Field(examples=[None])
    pending_reason: str = Field(examples=[""])
    apps: list[str] = Field(examples=[["shop"]])
    refused_apps: list[RefusedApp]
    open_port: list[str] = Field(
        examples=[[]],
        description="Its apps that are not for everybody, but for whoever reaches its port.",
    )
    key: str = Field(examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"])
    weight: int = Field(examples=[100])
    version: str = Field(examples=["1.4.2"])
    http2: bool
    boot: int = Field(examples=[1])
    tunnels: list[HostTunnel]
    last_tunnel_end: Literal["drained", "replaced", "lost", "revoked"] | None


class HostFulls(Model):
    """A page of hosts in full."""

    hosts: list[HostFull]
    next_cursor: NextCursor


class EnrolmentWrite(Model):
    """The key and the permissions of a host."""

    key: Annotated[str, judged(PublicKey.parse)] = Field(
        max_length=100,
        json_schema_extra={"pattern": "^(ed25519:[A-Za-z0-9_-]{43}|[0-9A-Fa-f]{64})$"},
        examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"],
        description="Its public key, as `smartgw keygen` prints it.",
    )
    apps: AppPatterns = Field(
        max_length=MAX_PATTERNS,
        examples=[["shop", "shop-*"]],
        description="Apps that it may serve; `*` stands for any characters.",
    )
    expires: Annotated[str, Field(max_length=40), judged(unix_of)] | None = Field(
        default=None,
        examples=["2027-01-31T12:00:00Z"],
        json_schema_extra={"format": "date-time"},
        description="When it ends, with an offset; null for never.",
    )


class EnrolmentResource(StoredObject):
    """An enrolment, as in force at this gateway."""

    host_id: str = Field(examples=["shop-1"])
    cluster: str = Field(examples=["eu-1"])
    key: str = Field(examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"])
    key_id: str = Field(examples=["b1c2d3e4f5a60718"])
    apps: list[str] = Field(examples=[["shop", "shop-*"]])
    expires: Time | None


class Enrolments(StoredPage):
    """A page of enrolments."""

    enrolments: list[EnrolmentResource]


class EnrolmentsPage(Page):
    """Selects a page of enrolments."""

    cluster: Id | None = Field(
        default=None, description="Only hosts of this cluster.", examples=["eu-1"]
    )


class TokenWrite(Model):
    """An enrolment token. Its secret stays with the caller."""

    digest: Digest = Field(
        json_schema_extra={"pattern": "^[0-9a-f]{64}$"},
        description="SHA-256 of the secret, as hex digits.",
    )
    apps: AppPatterns = Field(
        min_length=1,
        max_length=100,
        examples=[["shop"]],
        description="Apps that its hosts may serve; `*` stands for any characters.",
    )
    uses: TokenUses = Field(
        default=1,
        description="Number of hosts that it may have enrolled at once.",
    )
    expires: Annotated[str, Field(max_length=40), judged(unix_of)] = Field(
        examples=["2027-01-31T12:00:00Z"],
        json_schema_extra={"format": "date-time"},
        description="When it ends, with an offset. Its hosts stay enrolled.",
    )
    prefix: HostPrefix = Field(default="", description="The beginning of its hosts' ids.")
    ephemeral: bool = Field(
        default=False, description="A host's enrolment ends five minutes after its last tunnel."
    )


class TokenResource(StoredObject):
    """An enrolment token, as in force at this gateway."""

    token_id: str = Field(examples=["join-4f1c9a"])
    cluster: str = Field(examples=["eu-1"])
    apps: list[str] = Field(examples=[["shop"]])
    uses: int
    expires: Time
    prefix: str
    ephemeral: bool
    hosts: list[str] = Field(description="The hosts that it has enrolled.")
    url: str | None = Field(
        examples=["https://gw.example:8443"],
        description="Where hosts reach the token's cluster; null if this gateway does not know.",
    )
    pin: str | None = Field(description="The key that it proves; null: its certificate counts.")
    other_pins: list[str] = Field(description="The cluster's other keys during a key rotation.")


class Tokens(StoredPage):
    """A page of enrolment tokens."""

    tokens: list[TokenResource]
