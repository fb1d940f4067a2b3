"""Query parameters and response bodies of the health API."""

from typing import Any, Literal

from pydantic import ConfigDict, Field

from smartgw.control.api.models import MAX_PAGE, Model, Time


class Alive(Model):
    """The process is running."""

    status: Literal["alive"]


class StateDigest(Model):
    """A digest of the shared state, to compare gateways."""

    digest: str = Field(
        examples=["5f1d7a84db735b3a1b1d9c2a4e8a7c11"],
        description="The same wherever the same records are in force at the same revisions.",
    )
    revision: int = Field(examples=[42], description="Of the last write in force.")
    age: float | None = Field(
        examples=[0.0],
        description="Seconds for which it may be out of date: 0 while changes are heard of, null "
        "when it was never read.",
    )


class Ready(Model):
    """Whether the gateway is ready for traffic."""

    ready: bool
    missing: list[str] = Field(examples=[["bus: not connected"]])
    degraded: list[str] = Field(examples=[[]])
    state: StateDigest | None = Field(
        default=None, description="What the platform has decided; null where nothing is shared."
    )


class ProblemSubject(Model):
    """What a problem is about."""

    kind: str = Field(examples=["cluster"])
    name: str = Field(examples=["us-1"])


class ListedProblem(Model):
    """A problem of one gateway or of several."""

    id: str = Field(examples=["cluster_unreachable"], description="From a fixed set.")
    subject: ProblemSubject
    severity: Literal["critical", "warning", "info"]
    since: Time
    seconds: float = Field(examples=[120.0], description="For how long it has lasted, or did.")
    times: int = Field(examples=[1], description="How often it has begun.")
    resolved_at: Time | None = Field(description="It stays listed for 10 minutes.")
    message: str = Field(examples=["us-1 does not answer: 2 of 2 gateways fail (unreachable)."])
    effect: str = Field(description="What clients notice.")
    next: str = Field(description="A command, or what to do on which machine.")
    runbook: str = Field(examples=["docs/runbooks.md#cluster_unreachable"])
    requests: int = Field(examples=[312], description="How many it has affected.")
    gateways: list[str] = Field(
        examples=[["eu-1/gw-1"]], description="The gateways that report it: cluster and id."
    )


class ProblemList(Model):
    """The problems of all gateways that share the state, the most urgent first."""

    problems: list[ListedProblem]


class EventsAfter(Model):
    """Which events to list. Without a parameter, all kept ones."""

    after: int = Field(default=0, ge=0, description="Only events with a higher number.")
    match: str = Field(default="", max_length=300, description="Only events with this text.")
    last: int = Field(default=MAX_PAGE, ge=1, le=MAX_PAGE, description="At most so many, the last.")


class ListedEvent(Model):
    """Something that changed."""

    number: int = Field(examples=[1766534400000], description="It rises with each event.")
    time: Time
    kind: Literal["change", "clusters", "elsewhere", "gateway", "host", "problem"]
    text: str = Field(examples=["shop-1, shop-2: healthy (verified)"])


class EventList(Model):
    """The last 1,000 events of this gateway, the oldest first."""

    events: list[ListedEvent]
    found: int = Field(examples=[1], description="How many match.")


class HostTraffic(Model):
    """The answers of one host to the requests for an app."""

    host_id: str | None = Field(
        examples=["shop-1"], description="null: other clusters or the gateway itself answered."
    )
    requests: int = Field(examples=[120])
    failed: int = Field(examples=[2], description="The app's own 5xx.")
    median_ms: float | None = Field(examples=[12.0])


class TrafficSteps(Model):
    """The steps before the present one, the oldest first."""

    ended: Time = Field(description="The end of the last step.")
    step_seconds: float = Field(examples=[10.0])
    requests: list[float] = Field(examples=[[118.0, 120.0]])
    failed: list[float] = Field(
        examples=[[0.0, 2.0]], description="5xx, and errors of the gateway without refusals."
    )
    median_ms: list[float] = Field(examples=[[11.3, 11.3]])
    p95_ms: list[float] = Field(examples=[[90.5, 90.5]])
    errors: dict[str, list[float]] = Field(
        examples=[{"no_upstream": [0.0, 2.0]}], description="Of the gateway, by reason."
    )


class GatewayTraffic(Model):
    """The requests of the last hour."""

    gateway: str = Field(examples=["gw-1"])
    history: TrafficSteps


class TrafficAt(Model):
    """Whose history is shown."""

    host: str | None = Field(default=None, max_length=64, description="Only that at this host.")


class AppTraffic(Model):
    """The requests for an app in the last minute, as this gateway has counted them."""

    gateway: str = Field(examples=["gw-1"])
    app_id: str = Field(examples=["shop"])
    requests: int = Field(examples=[120])
    errors: dict[str, int] = Field(
        examples=[{"no_upstream": 3}], description="Of the gateway, by reason."
    )
    hosts: list[HostTraffic]
    history: TrafficSteps = Field(description="The last 15 minutes.")


class WrongRequests(Model):
    """Which requests to list. Without a parameter, all kept ones."""

    id: str = Field(default="", max_length=64, description="The X-Request-Id of an error page.")
    app: str = Field(default="", max_length=256, description="Only of this app.")
    host: str = Field(default="", max_length=64, description="Only of this host.")
    limit: int = Field(default=20, ge=1, le=MAX_PAGE)


class WrongRequestSeen(Model):
    """A request that failed, was refused or took over a second."""

    request_id: str = Field(examples=["5f0c1e2d3b4a5968"])
    time: Time
    seconds: float = Field(examples=[0.012], description="To the last byte of the answer.")
    client: str = Field(examples=["203.0.113.7"])
    method: str = Field(examples=["GET"])
    hostname: str = Field(examples=["shop.smart-app.example"])
    path: str = Field(examples=["/cart"], description="Without the query, up to 200 characters.")
    status: int = Field(examples=[503], description="0: the client left before an answer.")
    reason: str = Field(
        examples=["no_upstream"],
        description="Of an error of the gateway; else `app_error` or `slow`.",
    )
    message: str = Field(examples=["No healthy host serves this app now."])
    app_id: str | None = Field(examples=["shop"])
    host_id: str | None = Field(examples=["shop-1"])
    cluster: str | None = Field(examples=["eu-1"], description="The cluster that answered.")
    sender: str | None = Field(examples=[None], description="The cluster that forwarded it here.")
    attempts: int = Field(examples=[1], description="Hosts and clusters that were tried.")


class WrongRequestList(Model):
    """The requests of this gateway, the newest first."""

    requests: list[WrongRequestSeen]


class Status(Model):
    """The status of the gateway, by section."""

    model_config = ConfigDict(frozen=True, extra="allow")

    time: Time
    readiness: Ready
    hosts: dict[str, Any]
    apps: dict[str, Any]
