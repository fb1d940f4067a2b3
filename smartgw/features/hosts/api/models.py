"""Request and response bodies of the host API."""

from typing import Literal

from pydantic import Field

from smartgw.control.api.models import (
    AppId,
    Id,
    Model,
    Page,
    StoredObject,
    Time,
    request_model,
)
from smartgw.control.live_status import AvoidedHost
from smartgw.features.hosts.records import ENROLLMENT_FIELDS
from smartgw_hosts.protocol.enrollment import Enrollment


class RefusedApp(Model):
    """An app that a host announced but is not allowed to serve."""

    app_id: str = Field(examples=["bank"])
    reason: str = Field(examples=["app_not_enrolled"])


class TunnelSender(Model):
    """How one end of a tunnel sends."""

    congestion_control: str = Field(examples=["bbr"], description="The TCP algorithm.")
    retransmitted: float | None = Field(
        examples=[0.005],
        description="The fraction of recent segments that were sent again. Null if few were sent.",
    )


class HostTunnel(Model):
    """A connection that a host has opened to a process of this gateway."""

    replica: str = Field(
        examples=["6823ecc60d4b29a6"], description="The ID of the gateway process."
    )
    since: Time
    seconds: float = Field(examples=[12.5], description="How long the tunnel has been open.")
    rtt_seconds: float | None = Field(
        examples=[0.012], description="Round-trip time of the last PING."
    )
    from_host: TunnelSender | None = Field(
        description="The direction of responses, as reported by the host. Null if unknown."
    )
    to_host: TunnelSender | None = Field(description="The direction of requests. Null if unknown.")


class HostSummary(Model):
    """A host and its state."""

    host_id: str = Field(examples=["shop-1"])
    cluster: str = Field(examples=["eu-1"])
    gateway: str | None = Field(
        examples=["eu-1/gw-1"],
        description="The gateway that reports this state. Null for tenants, and if none does.",
    )
    state: str = Field(
        examples=["healthy"], description="`unknown` if no gateway of the host's cluster responds."
    )
    condition: str = Field(
        examples=["healthy"],
        description="The state, or the more specific `avoided`, `stopped` or `revoked`.",
    )
    reason: str = Field(examples=["verified"])
    detail: str = Field(examples=[""])
    since: Time
    since_seconds: float = Field(examples=[12.5])
    address: str | None = Field(
        examples=["http://10.0.0.5:9000"], description="Null for tunnel hosts, and for tenants."
    )
    tunnel: bool = Field(examples=[False])
    region: str = Field(examples=["fra"])
    version: str = Field(examples=["1.4.2"])
    release: str = Field(
        examples=["0.1.0"],
        description="The version of Smart Gateway that the host reports, or empty.",
    )
    outdated: bool = Field(
        examples=[False],
        description="Whether `release` is older than this gateway's, or another commit of it.",
    )
    pending_address: str | None = Field(examples=[None])
    pending_reason: str = Field(examples=[""])
    apps: list[str] = Field(examples=[["shop"]])
    refused_apps: list[RefusedApp]
    avoided: list[AvoidedHost] = Field(
        description="The apps whose requests avoid this host, although its state is `healthy`."
    )
    label_problems: list[str] = Field(
        examples=[[]], description="For an agent, the container labels that cannot be applied."
    )


class HostDetail(HostSummary):
    """The details of a host."""

    verified_at: Time | None = Field(description="When the host last passed an identity challenge.")
    open_port: list[str] = Field(
        examples=[[]],
        description=(
            "Restricted apps that anyone with access to the host's port can reach directly."
        ),
    )
    key: str = Field(examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"])
    weight: int = Field(examples=[100])
    deployment: str = Field(
        examples=[""],
        description="The only model deployment, or path and policy, that a container serves.",
    )
    http2: bool = Field(description="Whether the host uses HTTP/2.")
    boot: int = Field(examples=[1])
    tunnels: list[HostTunnel]
    last_tunnel_end: Literal["drained", "replaced", "lost", "revoked"] | None


class EnrollmentWrite(request_model(Enrollment, ENROLLMENT_FIELDS)):  # type: ignore[misc]
    """The key and the permissions of a host."""


class EnrollmentResource(StoredObject):
    """An enrollment, as currently applied on this gateway."""

    host_id: str = Field(examples=["shop-1"])
    cluster: str = Field(examples=["eu-1"])
    key: str = Field(examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"])
    key_id: str = Field(examples=["b1c2d3e4f5a60718"])
    apps: list[str] = Field(examples=[["shop", "shop-*"]])
    expires: Time | None
    created_by: str = Field(examples=["operator"], description="The caller that last changed it.")


class EnrollmentListQuery(Page):
    """Selects a page of enrollments."""

    cluster: Id | None = Field(
        default=None, description="Only hosts of this cluster.", examples=["eu-1"]
    )
    tenant: Id | None = Field(
        default=None,
        description="Only enrollments that name one of this tenant's apps, or the tenant itself, "
        "as in `shop-*@acme`.",
        examples=[None],
    )
    app: AppId | None = Field(
        default=None,
        description="Only enrollments that name this app without a wildcard.",
        examples=[None],
    )
