"""The parameters and responses of the traffic API."""

from typing import Annotated, Literal

from pydantic import Field

from smartgw.base.pasted import MAX_PASTED
from smartgw.control.api.models import Model, NextCursor, PageSize, TableQuery, Time
from smartgw.control.api.period import Period
from smartgw.control.live_status import AvoidedHost, StatusView
from smartgw.features.apps.exposure import AccessView
from smartgw.features.apps.records import AppStateName
from smartgw.features.hosts.api.models import HostSummary

Range = Literal["15m", "1h", "6h", "24h", "7d"]
AppFilter = Annotated[str, Field(max_length=256, description="Only this app.", examples=[""])]
GatewayFilter = Annotated[
    str,
    Field(
        max_length=200,
        description="Query only this gateway, as `cluster/id`. Requires a platform token.",
        examples=[""],
    ),
]
TrafficOrder = Literal["", "rate", "-rate", "failed", "-failed", "p95_ms", "-p95_ms"]
HostsMessage = Annotated[
    str, Field(examples=["1 not serving"], description="What `hosts` means, in words.")
]
_SORT = "The field to sort by, with `-` for descending order. By default, problems come first."


class AppTrafficQuery(TableQuery):
    """Selects a page of apps."""

    sort: Literal[TrafficOrder, "app_id", "-app_id"] = Field(default="", description=_SORT)


class HostQuery(TableQuery):
    """Selects a page of hosts."""

    app: AppFilter = ""
    id: str = Field(default="", max_length=200, description="Only hosts with this ID.")
    cluster: str = Field(default="", max_length=64, description="Only hosts of this cluster.")
    gateway: GatewayFilter = ""
    sort: Literal[TrafficOrder, "host_id", "-host_id", "state", "-state"] = Field(
        default="", description=_SORT
    )


class TrafficHistoryQuery(Model):
    """Selects a time series. By default, it covers all apps that the caller can see."""

    range: Range = Field(default="1h", description="How far back the series goes.")
    app: AppFilter = ""
    host: str = Field(default="", max_length=200, description="Only this host of `app`.")
    reason: str = Field(
        default="", max_length=64, description="Only gateway errors with this reason, as `rate`."
    )
    gateway: GatewayFilter = ""


class RecentRequestQuery(Period):
    """Selects recent requests."""

    app: AppFilter = ""
    id: str = Field(
        default="",
        max_length=MAX_PASTED,
        description="The X-Request-Id, as shown on error pages. Case and a label are ignored.",
    )
    host: str = Field(default="", max_length=200, description="Only requests sent to this host.")
    status: str = Field(
        default="",
        pattern="^([1-5](xx|[0-9]{2}))?$",
        description="Only this status, such as `503`, or this class, such as `5xx`.",
    )
    reason: str = Field(
        default="", max_length=64, description="Only this `reason`, such as `no_upstream`."
    )
    failed: bool = Field(
        default=False,
        description="Only requests that failed, were refused or took more than a second.",
    )
    match: str = Field(
        default="",
        max_length=MAX_PASTED,
        description="Only requests with this text in their method, URL, status, reason, client "
        "address, caller or ID. A request with exactly this ID comes first.",
    )
    gateway: GatewayFilter = ""
    limit: PageSize = 50


class Coverage(Model):
    """Whether all gateways contributed to a response."""

    complete: bool
    missing: list[str] = Field(
        examples=[[]],
        description=(
            "The gateways that did not respond, as `cluster/id`, or `cluster/*` if no gateway of "
            "a cluster is known. Always empty for tenants."
        ),
    )


class TrafficStats(Model):
    """Traffic during the last minute."""

    requests: int = Field(examples=[1204])
    failed: int = Field(examples=[3], description="Responses with a 5xx status.")
    rate: float = Field(examples=[20.1], description="Requests per second.")
    error_ratio: float | None = Field(
        examples=[0.0025],
        description="The fraction of requests that failed, or null if there were no requests.",
    )
    p50_ms: float | None = Field(
        examples=[13.5], description="The median latency, or null if no app responded."
    )
    p95_ms: float | None = Field(examples=[53.8])


class HostTotals(Model):
    """Host counts, without revoked hosts."""

    total: int = Field(examples=[4])
    healthy: int = Field(examples=[3])
    unknown: int = Field(
        default=0,
        description="The hosts whose cluster does not respond. Omitted if 0.",
    )


class ClusterTraffic(Model):
    """A cluster."""

    id: str = Field(examples=["eu-1"])
    state: str = Field(examples=["active"])
    hosts: HostTotals
    stats: TrafficStats = Field(description="Includes requests from other clusters.")


class Flow(Model):
    """The requests that one cluster forwarded to another in the last minute."""

    source: str = Field(alias="from", examples=["eu-1"])
    to: str = Field(examples=["us-1"])
    rate: float = Field(examples=[1.5], description="Requests per second.")


class TrafficSummary(Model):
    """The installation at a glance. `clusters`, `gateways` and `flows` are empty for tenants."""

    coverage: Coverage
    stats: TrafficStats
    hosts: HostTotals
    hosts_message: HostsMessage
    clusters: list[ClusterTraffic]
    gateways: dict[str, TrafficStats] = Field(
        examples=[{}], description="The traffic that each gateway handled, by `cluster/id`."
    )
    flows: list[Flow]


class TrafficHistory(Model):
    """A time series, oldest first. A value is null if nothing was recorded for its step."""

    coverage: Coverage
    partial: bool = Field(
        examples=[False],
        description="Whether a gateway may have dropped part of this series to save memory.",
    )
    step_seconds: int = Field(examples=[10])
    times: list[int] = Field(
        examples=[[1801396800, 1801396810]], description="The start of each step, in Unix seconds."
    )
    rate: list[float | None] = Field(examples=[[None, 20.1]], description="Requests per second.")
    error_rate: list[float | None] = Field(
        examples=[[None, 0.1]], description="Responses with a 5xx status per second."
    )
    p50_ms: list[float | None] = Field(examples=[[None, 13.5]])
    p95_ms: list[float | None] = Field(examples=[[None, 53.8]])


class AppTraffic(Model):
    """An app's status and traffic across all clusters."""

    app_id: str = Field(examples=["shop"])
    tenant: str | None = Field(examples=["acme"], description="Null if the app is not registered.")
    state: AppStateName | None = Field(description="Null if the app is not registered.")
    url: str | None = Field(examples=["https://shop.smart-app.example/"])
    owner: str | None = Field(examples=["eu-1"])
    status: StatusView
    access: AccessView | None = Field(description="Null if the app is not registered.")
    hosts: HostTotals
    stats: TrafficStats


class AppTrafficDetail(AppTraffic):
    """An app with its errors."""

    coverage: Coverage
    hosts_message: HostsMessage
    errors: dict[str, int] = Field(
        examples=[{"no_upstream": 3}],
        description="The gateway errors that clients got in the last minute, by reason.",
    )
    avoided: list[AvoidedHost]


class TablePage(Model):
    """The fields common to all pages."""

    coverage: Coverage
    found: int = Field(examples=[1], description="The number of rows that contain `match`.")
    total: int = Field(examples=[9], description="The number of rows before filtering.")
    next_cursor: NextCursor


class AppTrafficList(TablePage):
    """A page of apps."""

    apps: list[AppTraffic]


class DeploymentTraffic(Model):
    """A deployment's current health, and its calls in the last hour."""

    id: str = Field(examples=["gpu"])
    app: str | None = Field(examples=["qwen-gpu"])
    url: str | None = Field(examples=[None], description="The base URL of a hosted provider.")
    shared: bool = Field(examples=[False], description="Whether `app` is another tenant's.")
    weight: int = Field(examples=[1])
    priority: int = Field(examples=[0])
    state: Literal["live", "degraded", "down", "unknown"]
    message: str = Field(examples=["Requests reach the app."])
    calls: int = Field(examples=[1204])
    failed: int = Field(examples=[3], description="Includes calls that succeeded after a fallback.")
    first_token_p50_ms: float | None = Field(
        examples=[215.3], description="The median time to first token of successful streams."
    )
    first_token_p95_ms: float | None = Field(examples=[861.1])


class ModelTraffic(Model):
    """A model with its deployments, in order of priority."""

    name: str = Field(examples=["qwen"])
    default: bool
    deployments: list[DeploymentTraffic]


class ModelTrafficList(TablePage):
    """A page of models."""

    models: list[ModelTraffic]


class ListedHost(HostSummary):
    """A host. For tenants, `apps` and `stats` cover only their own apps."""

    stats: TrafficStats = Field(description="A request without a response counts as failed.")
    revocable: bool = Field(
        description="Whether the caller can revoke the host, given the `write` permission. Tenants "
        "can revoke only the hosts that joined with their own tokens."
    )


class HostList(TablePage):
    """A page of hosts."""

    hosts: list[ListedHost]
    note: str | None = Field(examples=[None], description="Why hosts may be missing from the list.")


class ReportedRequest(Model):
    """A request as gateways report it to each other. Older ones reject any new field."""

    request_id: str = Field(examples=["5f0c1e2d3b4a5968"])
    record_id: str = Field(
        examples=["9c41d7a05be2f318"],
        description="Identifies this entry across calls. Unlike `request_id`, clients cannot "
        "choose it.",
    )
    time: Time
    duration_seconds: float = Field(
        examples=[0.012], description="The time until the last byte of the response."
    )
    client_ip: str = Field(examples=["203.0.113.7"])
    caller: str | None = Field(
        examples=["anna"],
        description="The signed-in user, or the ID of the API key. For a failure in the sign-in "
        "form, the username that was entered, if the app has such a user.",
    )
    method: str = Field(examples=["GET"])
    hostname: str = Field(examples=["shop.smart-app.example"])
    path: str = Field(
        examples=["/cart"], description="The first 200 characters of the path, without the query."
    )
    status: int = Field(
        examples=[503], description="0 if the client disconnected before the response."
    )
    reason: str = Field(
        examples=["no_upstream"],
        description="The gateway's error reason, or `ok`, `slow`, `disconnected`, `app_error` (the "
        "app's 5xx), `app_refused` (the app's 4xx), `rule_refused` (a 4xx or 5xx from the app's "
        "rules) or `api_refused`.",
    )
    message: str = Field(examples=["No healthy host is available for this app."])
    app_id: str | None = Field(examples=["shop"])
    host_id: str | None = Field(examples=["shop-1"])
    cluster: str | None = Field(examples=["eu-1"], description="The cluster that responded.")
    from_cluster: str | None = Field(
        examples=[None], description="The cluster that forwarded the request to this gateway."
    )
    attempts: int = Field(
        examples=[1], description="The number of hosts and clusters that were tried."
    )
    gateway: str | None = Field(examples=["eu-1/gw-1"], description="Null for tenants.")
    sampled: bool = Field(description="Whether similar requests at that time were left out.")


class RecentRequest(ReportedRequest):
    """A finished request."""

    route: str | None = Field(
        examples=["api"],
        description="The route that the request took, or a catalog's model. Null if there was "
        "none, or if the gateway that chose it has not kept it.",
    )
    upstream: str | None = Field(
        examples=["hosts"], description="The route's upstream, or the model's deployment."
    )


class RecentRequestList(Model):
    """Recent requests, newest first."""

    coverage: Coverage
    sampled: bool = Field(
        description="Whether requests of the last ten seconds were left out because of load."
    )
    requests: list[RecentRequest]
    note: str | None = Field(
        examples=[None], description="If no request has the ID, why it may still have existed."
    )
