"""The queries that gateways send each other for insights, and their answers.

A query carries no token. The gateway that received the API call authorizes it, and names the
tenants or series that the caller may see. Unknown query fields are rejected, so that an older
gateway cannot ignore a filter.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Final, Generic, TypeVar

from pydantic import ConfigDict, Field

from smartgw.control.api.models import Model
from smartgw.control.api.operations import Access, Operation
from smartgw.control.health.api import GatewayState, WrongRequestSeen
from smartgw.control.health.heartbeat import ReportModel
from smartgw.features.insights.history import TIERS, SeriesKey
from smartgw.features.insights.inventory import HostRow
from smartgw.features.insights.tally import HEADER_LENGTH

MAX_RANKED: Final = 500
"""The number of apps or hosts that each gateway contributes to a list sorted by traffic."""

Packed = Annotated[list[int], Field(min_length=HEADER_LENGTH)]
"""See `Tally.pack`."""
Tenants = tuple[str, ...] | None
"""The tenants that the caller may see, or None for all."""


class Answer(ReportModel):
    """The base class of answers."""

    model_config = ConfigDict(defer_build=True)


class StatusQuery(Model):
    """Requests a `Status`."""


class Status(Answer):
    """A gateway's state and last minute.

    Attributes:
        hosts_version: Changes whenever the gateway's hosts change.
        forwards: The requests that other clusters served, by cluster.
    """

    state: GatewayState
    hosts_version: str
    entered: Packed
    handled: Packed
    forwards: dict[str, int]


class HostsQuery(Model):
    """Requests a `HostPage`."""

    offset: int = Field(ge=0)
    limit: int = Field(ge=1)


class HostPage(Answer):
    """Some of a gateway's hosts. All pages of one list have the same `hosts_version`."""

    hosts_version: str
    total: int
    hosts: list[HostRow]


class AppTrafficQuery(Model):
    """Requests the last minute of some series, or of the busiest apps if `keys` is None."""

    tenants: Tenants = None
    keys: tuple[SeriesKey, ...] | None = None


class HostTrafficQuery(Model):
    """Requests the last minute of some hosts, or of the busiest hosts if `host_ids` is None."""

    tenants: Tenants
    app_id: str
    host_ids: tuple[str, ...] | None = None


class Traffic(Answer):
    """The last minute by tenant and app, or by cluster and host.

    Attributes:
        errors: The gateway's errors by reason, summed over the requested apps.
    """

    rows: list[tuple[tuple[str, str], Packed]]
    errors: dict[str, int] = Field(default_factory=dict)


class SeriesQuery(Model):
    """Requests the steps of some series from step `first` on."""

    keys: tuple[SeriesKey, ...]
    tier: int = Field(ge=0, lt=len(TIERS))
    first: int


class Series(Answer):
    """The sum of the requested series, for every step in which the gateway was running."""

    steps: list[tuple[int, Packed]]
    partial: bool


class RequestsQuery(Model):
    """Requests the newest failed requests."""

    tenants: Tenants
    app_id: str
    request_id: str
    limit: int = Field(ge=1)


class Requests(Answer):
    """Failed requests, newest first."""

    requests: list[WrongRequestSeen]


Q = TypeVar("Q", bound=Model)
A = TypeVar("A", bound=Answer)


@dataclass(frozen=True)
class QueryType(Generic[Q, A]):
    """A kind of query, with the models of its parameters and of its answer."""

    name: str
    query: type[Q]
    answer: type[A]

    @cached_property
    def operation(self) -> Operation:
        """The operation under which the relay knows the query. No listener serves it."""
        return Operation(
            name=self.name,
            method="GET",
            path="",
            summary="",
            text="",
            tag="",
            access=Access.SERVICE,
            outcomes=(),
            query=self.query,
        )


STATUS: Final = QueryType("insights_status", StatusQuery, Status)
HOSTS: Final = QueryType("insights_hosts", HostsQuery, HostPage)
APP_TRAFFIC: Final = QueryType("insights_app_traffic", AppTrafficQuery, Traffic)
HOST_TRAFFIC: Final = QueryType("insights_host_traffic", HostTrafficQuery, Traffic)
SERIES: Final = QueryType("insights_series", SeriesQuery, Series)
REQUESTS: Final = QueryType("insights_requests", RequestsQuery, Requests)
