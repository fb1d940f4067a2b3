"""An outage as one gateway saw it, and the queries for such records. Times are Unix seconds."""

from typing import Final, Literal, NamedTuple

from pydantic import ConfigDict, Field

from smartgw.control.api.models import Model
from smartgw.control.health.heartbeat import ReportModel

RETENTION_SECONDS: Final = 90 * 86_400
MAX_PER_ANSWER: Final = 400
"""This many records fit in one NATS message."""

OutageState = Literal["degraded", "read_only", "down"]
SEVERITY: Final[tuple[OutageState, ...]] = ("degraded", "read_only", "down")
GatewayReason = Literal[
    "gateway_stopped",
    "gateway_crashed",
    "gateway_stalled",
    "gateway_memory_full",
    "gateway_unreachable",
]
SUSPENSIONS: Final = frozenset(
    ("tenant_suspended", "app_suspended", "app_retired", "domain_paused")
)
"""A suspension is an outage of its own, even if the app was down before it."""


class Outage(NamedTuple):
    """A period in which an app, one of its hostnames or a gateway did not serve requests.

    Attributes:
        app_id, tenant: Empty for a gateway's downtime, which concerns all apps.
        name: The hostname, or the gateway as `cluster/id`. Empty if the whole app was affected.
        end: None while the outage lasts.
        state: The worst state during the outage.
        reason, message: The first cause.
        failed: The failed requests of this gateway's own clients.
    """

    app_id: str
    name: str
    tenant: str
    start: float
    end: float | None
    state: OutageState
    reason: str
    message: str
    failed: int = 0

    @property
    def key(self) -> OutageKey:
        return self.app_id, self.name, self.tenant, self.start


OutageKey = tuple[str, str, str, float]


def worse(first: OutageState, second: OutageState) -> OutageState:
    return max(first, second, key=SEVERITY.index)


class Selection(Model):
    """Selects the outages that overlap a period. The sender has authorized the caller.

    Attributes:
        app_id: Empty for all apps.
        hostnames: If given, the outages of these names in any app, and those of the whole `app_id`.
        tenants: None for all tenants.
    """

    app_id: str = ""
    hostnames: tuple[str, ...] = ()
    tenants: tuple[str, ...] | None = None
    since: float
    until: float
    limit: int = Field(default=MAX_PER_ANSWER, ge=1, le=MAX_PER_ANSWER)


class GatewayHistory(ReportModel):
    """One gateway's answer to a `Selection`.

    Attributes:
        outages: Newest first.
        recorded_since: When the gateway began its history.
    """

    model_config = ConfigDict(defer_build=True)

    outages: list[Outage]
    recorded_since: float
