"""What a gateway stores about outages, and the queries for it. Times are Unix seconds."""

from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from pydantic import ConfigDict, Field

from smartgw.control.api.models import Model
from smartgw.control.health.heartbeat import ReportModel
from smartgw.control.live_status import MAINTENANCE_MESSAGE

RETENTION_SECONDS: Final = 90 * 86_400
MAX_PER_ANSWER: Final = 400
MAX_INTERVALS_PER_ANSWER: Final = 700
"""This many outages and intervals fit in one NATS message."""
MANY_URLS: Final = 5
"""If this many different URLs fail, the fault is the app's and not theirs."""
INTENDED: Final = "intended"
"""The reason of errors that somebody has configured. See `Outcomes.intended`."""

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

    Gateways store the periods in which a status said so. `derive` adds what the requests say.

    Attributes:
        app_id, tenant: Empty for a gateway's downtime, which concerns all apps.
        name: The hostname, or the gateway as `cluster/id`. Empty if the whole app was affected.
        end: None while the outage lasts.
        state: The worst state during the outage.
        reason, message: The first cause.
        failed: The failed requests that no `Interval` counts. Only records of 0.2.0 have any.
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

    @property
    def is_maintenance(self) -> bool:
        return self.reason == "fixed_error" and self.message.startswith(MAINTENANCE_MESSAGE)

    @property
    def is_chosen(self) -> bool:
        """Whether somebody turned the subject off. Such a period never includes a fault."""
        return self.reason in SUSPENSIONS or self.is_maintenance


OutageKey = tuple[str, str, str, float]


class Requests(NamedTuple):
    """Numbers of requests.

    Attributes:
        failed: They got a server error.
        abandoned: Their clients gave up waiting.
    """

    served: int = 0
    failed: int = 0
    abandoned: int = 0

    @classmethod
    def of(cls, parts: Sequence[Requests | Interval]) -> Requests:
        return cls(
            sum(part.served for part in parts),
            sum(part.failed for part in parts),
            sum(part.abandoned for part in parts),
        )


type Verdict = Literal["", "outage", "stray"]


class Interval(NamedTuple):
    """The requests to an app that ended at one gateway within one minute.

    Attributes:
        start, end: When its first and its last failure ended. Without failures, the same for its
            served requests.
        reason: Why the first request failed, or empty if none did.
        vital: The failed and abandoned requests that cannot be blamed on a URL that never worked.
        paths: The digests of up to `MANY_URLS` paths that failed.
        waited: How long the first failed request had waited.
        verdict: Set only on a sum of intervals, which may be longer than a minute. It says whether
            they were part of an outage.
    """

    app_id: str
    tenant: str
    start: float
    end: float
    reason: str = ""
    served: int = 0
    failed: int = 0
    abandoned: int = 0
    vital: int = 0
    paths: tuple[int, ...] = ()
    waited: float = 0.0
    verdict: Verdict = ""

    @property
    def key(self) -> IntervalKey:
        return self.app_id, self.tenant, self.start, self.reason

    def plus(self, later: Interval) -> Interval:
        """Return the sum of this interval and one that does not start earlier."""
        return self._replace(
            end=max(self.end, later.end),
            reason=self.reason or later.reason,
            served=self.served + later.served,
            failed=self.failed + later.failed,
            abandoned=self.abandoned + later.abandoned,
            vital=self.vital + later.vital,
            paths=tuple(sorted({*self.paths, *later.paths}))[:MANY_URLS],
        )


type IntervalKey = tuple[str, str, float, str]


type Span = tuple[float, float]
"""A start and an end."""


class Lifetime(NamedTuple):
    """The time from an app's first working moment until it was deleted or left its tenant."""

    app_id: str
    tenant: str
    start: float
    end: float


def worse(first: OutageState, second: OutageState) -> OutageState:
    return max(first, second, key=SEVERITY.index)


class Selection(Model):
    """Selects the outages that overlap a period. The sender has authorized the caller.

    Attributes:
        app_id: Empty for all apps.
        hostnames: If given, the outages of these names in any app, and those of the whole `app_id`.
        tenants: None for all tenants.
        apps: If given, the only apps that the caller may see.
        tenures: For each of `tenants` whose name has changed hands, the times between which it
            meant the selected tenant.
    """

    app_id: str = ""
    hostnames: tuple[str, ...] = ()
    tenants: tuple[str, ...] | None = None
    apps: tuple[str, ...] | None = None
    tenures: dict[str, tuple[float, float]] = Field(default_factory=dict)
    since: float
    until: float
    limit: int = Field(default=MAX_PER_ANSWER, ge=1, le=MAX_PER_ANSWER)


class GatewayHistory(ReportModel):
    """One gateway's answer to a `Selection`.

    Attributes:
        outages: Newest first.
        recorded_since: When the gateway began its history.
        intervals: Those in and around the period.
        requests: The sum of the intervals that overlap the period.
        complete_since: Records before this time did not fit in the answer.
        running: When any of the selected apps was past its setup, in order.
        apps: How many of them were, on average over that part of the period.
    """

    model_config = ConfigDict(defer_build=True)

    outages: list[Outage]
    recorded_since: float
    intervals: Sequence[Interval] = ()
    requests: Requests = Requests()
    complete_since: float = 0.0
    running: Sequence[Span] = ()
    apps: float = 0.0
