"""The queries that gateways send each other about traffic, and their answers.

A query carries no token. The gateway that received the API call authorizes it, and names the
tenants or series that the caller may see. Unknown query fields are rejected, so that an older
gateway cannot ignore a filter.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Final

from pydantic import ConfigDict, Field

from smartgw.control.api.models import Model
from smartgw.control.api.operations import Operation
from smartgw.control.api.relay import gateway_query
from smartgw.control.health.heartbeat import ReportModel
from smartgw.features.hosts.api.hosts import HostRow
from smartgw.features.traffic.history import TIERS, SeriesKey
from smartgw.features.traffic.models import RecentRequest, ReportedRequest
from smartgw.features.traffic.recorder import Part, TallyTable
from smartgw.features.traffic.tally import HEADER_LENGTH

MAX_RANKED: Final = 500
"""The number of apps or hosts that each gateway contributes to a list sorted by traffic."""

Packed = Annotated[list[int], Field(min_length=HEADER_LENGTH)]
"""See `Tally.pack`."""
Tenants = tuple[str, ...] | None
"""The tenants that the caller may see, or None for all."""


class TrafficAnswer(ReportModel):
    """The base class of answers."""

    model_config = ConfigDict(defer_build=True)


class HostsQuery(Model):
    """Requests a `HostPage`. With a `limit` of 0, only its `hosts_version` is current."""

    offset: int = Field(ge=0)
    limit: int = Field(ge=0)


class HostPage(TrafficAnswer):
    """Some of a gateway's hosts. All pages of one list have the same `hosts_version`."""

    hosts_version: str
    total: int
    hosts: list[HostRow]


class MinuteQuery(Model):
    """Requests the last minute, summed over some tables.

    Attributes:
        keys: The series, or None for all apps of `tenants`.
        names: Only rows with these names, such as host IDs, or None for all.
    """

    tables: tuple[TallyTable, ...]
    tenants: Tenants
    keys: tuple[SeriesKey, ...] | None = None
    names: tuple[str, ...] | None = None

    def restricted_to(self, rows: tuple[tuple[str, str], ...]) -> MinuteQuery:
        """Return the query for only these rows of its answer."""
        if TallyTable.TOTAL in self.tables:
            return self.model_copy(update={"keys": rows})
        return self.model_copy(update={"names": tuple(name for _, name in rows)})


class Traffic(TrafficAnswer):
    """The busiest rows, by cluster and name, or by series if the rows have no names."""

    rows: list[tuple[tuple[str, str], Packed]]


class DeploymentsQuery(Model):
    """Requests the calls to some deployments of a catalog. See `deployment_name`."""

    key: SeriesKey
    names: tuple[str, ...]


class Deployments(TrafficAnswer):
    """The name, the last minute and the last hour of each deployment that had calls."""

    rows: list[tuple[str, Packed, Packed]]


class SeriesQuery(Model):
    """Requests the steps of some series from step `first` on."""

    keys: tuple[SeriesKey, ...]
    part: Part | None = None
    tier: int = Field(ge=0, lt=len(TIERS))
    first: int


class Series(TrafficAnswer):
    """The sum of the requested series, for every step in which the gateway was running."""

    steps: list[tuple[int, Packed]]
    partial: bool


class RequestsQuery(Model):
    """Requests the newest requests."""

    tenants: Tenants
    app_id: str
    host_id: str = ""
    request_id: str
    status: str = ""
    reason: str = ""
    match: str = ""
    failed: bool = False
    limit: int = Field(ge=1)


class RequestsInPeriodQuery(RequestsQuery):
    """Requests the newest requests that began in a period, in Unix seconds."""

    since: float
    until: float


class Requests(TrafficAnswer):
    """Recent requests, newest first. `routes` has their routes and upstreams, by `record_id`."""

    requests: list[ReportedRequest]
    routes: dict[str, tuple[str, str]] = Field(default_factory=dict)

    def with_routes(self) -> Iterator[RecentRequest]:
        """Yield the requests as the API lists them."""
        for request in self.requests:
            route, upstream = self.routes.get(request.record_id, ("", ""))
            yield RecentRequest(**dict(request), route=route or None, upstream=upstream or None)


@dataclass(frozen=True)
class QueryType[Q: Model, A: TrafficAnswer]:
    """A kind of query, with the models of its parameters and of its answer.

    Attributes:
        is_live: Whether callers need a new answer every time.
    """

    name: str
    query: type[Q]
    answer: type[A]
    is_live: bool = False

    @cached_property
    def operation(self) -> Operation:
        """The operation under which the relay knows the query. No listener serves it."""
        return gateway_query(self.name, query=self.query)


HOSTS: Final = QueryType("traffic_hosts", HostsQuery, HostPage)
MINUTE: Final = QueryType("traffic_minute", MinuteQuery, Traffic)
DEPLOYMENTS: Final = QueryType("traffic_deployments", DeploymentsQuery, Deployments)
SERIES: Final = QueryType("traffic_series", SeriesQuery, Series)
REQUESTS: Final = QueryType("traffic_requests", RequestsQuery, Requests, is_live=True)
REQUESTS_IN_PERIOD: Final = QueryType(
    "traffic_requests_in_period", RequestsInPeriodQuery, Requests, is_live=True
)
