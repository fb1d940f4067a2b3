"""The API for health, status, metrics and problems."""

import resource
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, replace
from typing import Any, Literal

from aiohttp import web
from pydantic import ConfigDict, Field

from smartgw.base.permissions import Permission
from smartgw.control.api.models import MAX_PAGE, Model, Time, rfc3339
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.period import Period
from smartgw.control.api.relay import ReadCall
from smartgw.control.api.responses import ApiError
from smartgw.control.api.services import ApiServices, problem_types
from smartgw.control.health.history import RESOLVED_SECONDS
from smartgw.control.health.shared_problems import SharedProblem, merge_duplicates
from smartgw.control.health.summary import summarize
from smartgw.control.health.tenant_problems import shortened, tenant_problems
from smartgw.telemetry import exposition, metrics
from smartgw.telemetry.metrics import Family


class Alive(Model):
    """Whether the process should keep running."""

    status: Literal["alive"]


class StateDigest(Model):
    """A digest of the shared state, to compare gateways."""

    digest: str = Field(
        examples=["5f1d7a84db735b3a1b1d9c2a4e8a7c11"],
        description=(
            "Identical on gateways that have applied the same records at the same revisions."
        ),
    )
    revision: int = Field(examples=[42], description="The revision of the last applied write.")
    age_seconds: float | None = Field(
        examples=[0.0],
        description=(
            "How stale the state may be, in seconds: 0 while in sync, or null if it was never "
            "loaded."
        ),
    )
    settled: bool = Field(
        description=(
            "Whether every change up to `revision` is either in effect for requests, or rejected."
        ),
    )


class Ready(Model):
    """Whether the gateway is ready for traffic."""

    ready: bool
    missing: list[str] = Field(examples=[["nats: not connected"]])
    degraded: list[str] = Field(examples=[[]])
    state: StateDigest | None = Field(
        default=None,
        description="A digest of the shared state.",
    )


class ProblemSubject(Model):
    """The resource that a problem is about."""

    kind: str = Field(examples=["cluster"])
    name: str = Field(examples=["us-1"])


class ProblemReference(Model):
    """Identifies a problem for as long as it lasts."""

    id: str = Field(examples=["cluster_unreachable"])
    subject: ProblemSubject


class ListedProblem(Model):
    """A problem reported by one or more gateways."""

    id: str = Field(
        examples=["cluster_unreachable"], description="The problem type, from a fixed set."
    )
    subject: ProblemSubject
    severity: Literal["critical", "warning", "info"]
    since: Time
    duration_seconds: float = Field(
        examples=[120.0], description="The problem's duration in seconds."
    )
    occurrences: int = Field(examples=[1], description="How many times the problem has occurred.")
    resolved_at: Time | None = Field(
        description="When the problem was resolved. It stays listed for 10 minutes."
    )
    message: str = Field(examples=["Cluster us-1 is unreachable: requests to gw-3 are failing."])
    effect: str = Field(description="The impact on clients.")
    next_step: str = Field(description="The suggested command or action.")
    runbook: str = Field(examples=["docs/reference/problems.md#cluster_unreachable"])
    requests: int = Field(examples=[312], description="The number of affected requests.")
    count: int = Field(
        examples=[1],
        description="The number of problems that this entry stands for, if there are too many of "
        "its type to list.",
    )
    gateways: list[str] = Field(
        examples=[["eu-1/gw-1"]],
        description="The gateways that report the problem, as `cluster/id`.",
    )
    grouped_under: ProblemReference | None = Field(
        description=(
            "The problem that causes this one, or that has the same cause and came first. That "
            "problem's next step covers both."
        )
    )


class ImpairedApp(Model):
    """An app that should be live, but is not."""

    app_id: str = Field(examples=["shop"])
    status: dict[str, Any] = Field(description="The same as the `status` of an app.")


class HealthSummary(Model):
    """Whether all is well, as far as the caller may know."""

    state: Literal["ok", "problems", "impaired", "unknown"] = Field(
        description="`impaired` if no problem needs attention yet, but an app is not live."
    )
    message: str = Field(examples=["Nothing is wrong."])
    turned_off: str = Field(
        examples=[""],
        description="How many apps and domains are suspended, paused, sleeping or in "
        "maintenance, in words. If `state` is `ok`, `message` includes it.",
    )
    healthy: bool = Field(
        description="Whether no problem is critical. An app may be down for 10 seconds before that "
        "counts, as when it restarts. For operators, `healthy` in the list of "
        "gateways also requires every gateway to be ready."
    )
    problem_count: int = Field(
        examples=[0],
        description="The number of unresolved problems, including those that are too many to list. "
        "Problems that are grouped under another one do not count.",
    )
    app_count: int = Field(examples=[0], description="The number of apps that are not live.")
    apps: list[ImpairedApp] = Field(
        description="Up to ten apps that are not live, the worst first. Apps that were turned off "
        "are omitted."
    )
    more_apps: bool = Field(description="Whether further apps are not live.")
    restarted_at: Time | None = Field(
        description="When this gateway started, if that was in the last 10 minutes and it had "
        "no record of its earlier problems, as on a new machine."
    )


class ProblemList(Model):
    """The problems of all gateways that share the state, most urgent first."""

    summary: HealthSummary
    problems: list[ListedProblem]


class EventsAfter(Period):
    """Filters for events. By default, all retained events are listed."""

    after: int = Field(default=0, ge=0, description="Only events with a higher number.")
    app: str = Field(
        default="",
        max_length=256,
        description="Only events about this app or its hosts.",
    )
    match: str = Field(
        default="", max_length=300, description="Only events that contain this text."
    )
    last: int = Field(
        default=MAX_PAGE,
        ge=1,
        le=MAX_PAGE,
        description="The maximum number of most recent events to return.",
    )


class ListedEvent(Model):
    """An event, such as a configuration change or a host state change."""

    number: int = Field(
        examples=[1766534400000], description="A sequence number that increases with each event."
    )
    time: Time
    kind: Literal["change", "replicated_change", "gateway", "host", "problem", "rollout"]
    text: str = Field(examples=["shop-1, shop-2: healthy (verified)"])


class EventList(Model):
    """The last 1,000 events of this gateway, oldest first."""

    events: list[ListedEvent]
    found: int = Field(examples=[1], description="The number of matching events.")


class Status(Model):
    """The status of the gateway, by section."""

    model_config = ConfigDict(frozen=True, extra="allow")

    time: Time
    readiness: Ready
    hosts: dict[str, Any]
    apps: dict[str, Any]


RUNBOOK = "docs/reference/problems.md"


class HealthApi(Endpoints, tag="health"):
    """Health, metrics and status."""

    def __init__(self, gateway: ApiServices) -> None:
        self._gateway = gateway

    @endpoint(
        "GET",
        "/healthz",
        ResponseSpec(200, "The process is alive.", Alive),
        access=Access.OPEN,
    )
    async def healthz(self, call: ApiRequest) -> Reply:
        """Check liveness.

        Intended for process supervisors. Use `/readyz` to decide whether to send traffic.
        """
        return Reply({"status": "alive"})

    @endpoint(
        "GET",
        "/readyz",
        ResponseSpec(200, "Ready.", Ready),
        ResponseSpec(503, "Not ready; `missing` lists the reasons.", Ready),
        access=Access.OPEN,
        internal=True,
    )
    async def readyz(self, call: ApiRequest) -> Reply:
        """Check readiness.

        Intended for load balancers. Lists unmet readiness conditions and degraded components.
        Without a platform token, `degraded` has only problem IDs, because messages can name hosts
        and apps.
        """
        readiness = self._gateway.readiness.check()
        headers = call.request.headers.getall("Authorization", ())
        credentials = self._gateway.credentials
        try:
            caller = await credentials.service(headers, internal=True) if headers else None
        except ApiError:
            caller = None  # a stale state refuses the token, which must not decide the readiness
        if (
            caller is None
            or not caller.permissions.can_access(None)
            or Permission.READ not in caller.permissions.granted
        ):
            ids = tuple(line.partition(":")[0] for line in readiness.degraded)
            readiness = replace(readiness, degraded=ids)
        return Reply(asdict(readiness), 200 if readiness.ready else 503)

    @endpoint(
        "GET",
        "/metrics",
        ResponseSpec(200, "The metrics."),
        access=Access.OPEN,
        media_type="text/plain",
        internal=True,
    )
    async def metrics(self, call: ApiRequest) -> web.Response:
        """Get metrics.

        Returns metrics in the Prometheus text format. Label values come from fixed sets.
        """
        await self._gateway.data_plane.refresh()
        families = [*self._common_families(), *self._gateway.health.metrics()]
        return web.Response(
            body=exposition.render(families),
            headers={"Content-Type": exposition.CONTENT_TYPE},
        )

    @endpoint("GET", "/api/v3/status", Status, name="status", tag="gateway", relayed=True)
    async def _status(self, call: ReadCall) -> Reply:
        """Get the gateway's status.

        Returns the data that `smartgw status` shows: the gateway, NATS, traffic, hosts and apps.
        """
        return Reply(await self.status())

    async def status(self) -> dict[str, Any]:
        """Return the status of this gateway as JSON values."""
        await self._gateway.data_plane.refresh()
        return {
            "time": rfc3339(time.time()),
            **await self._gateway.health.status(),
            "readiness": asdict(self._gateway.readiness.check()),
        }

    def _common_families(self) -> Iterable[Family]:
        readiness = self._gateway.readiness.check()
        yield metrics.gauge(
            "smartgw_ready",
            "Whether the gateway is ready for traffic (1) or not (0).",
            int(readiness.ready),
        )
        usage = resource.getrusage(resource.RUSAGE_SELF)
        yield Family(
            "process_cpu_seconds_total",
            "User and system CPU time used by this process.",
            "counter",
            {(): usage.ru_utime + usage.ru_stime},
        )
        yield metrics.gauge(
            "process_max_resident_memory_bytes",
            "Peak resident memory of this process.",
            usage.ru_maxrss * 1024,
        )
        active = (
            item.problem for item in self._gateway.monitor.history.tracked if item.ended is None
        )
        counts = Counter(
            {(item.id, item.severity): 0 for item in problem_types(self._gateway.features)}
        )
        counts.update((problem.id, problem.severity) for problem in active)
        yield Family(
            "smartgw_problems",
            "Active problems on this gateway.",
            "gauge",
            {
                (("id", kind), ("severity", severity.value)): count
                for (kind, severity), count in counts.items()
            },
        )
        yield metrics.by_label(
            "smartgw_api_auth_failures_total",
            "API requests whose credentials were rejected.",
            "reason",
            {reason.value: count for reason, count in self._gateway.credentials.refused.items()},
        )
        yield metrics.counter(
            "smartgw_audit_log_lines_total", "Audit log lines written.", self._gateway.audit.written
        )
        yield metrics.counter(
            "smartgw_audit_log_dropped_total",
            "Audit log lines that could not be written.",
            self._gateway.audit.lost,
        )


class ProblemsApi(Endpoints, tag="gateway"):
    """Problems and events."""

    def __init__(self, gateway: ApiServices) -> None:
        self._gateway = gateway

    @endpoint(
        "GET",
        "/api/v3/problems",
        ResponseSpec(200, "The problems, most urgent first.", ProblemList),
        scope=OperationScope.TENANTS,
    )
    async def list_problems(self, call: ApiRequest) -> Reply:
        """List current and recent problems.

        Returns the problems of all gateways that share the state, each with its cause, impact and
        suggested fix. The effects of a problem, such as the apps of a lost cluster, name it in
        `grouped_under`. A problem that has ended stays listed for 10 minutes, with `resolved_at`
        set. A tenant sees only the problems of its own apps and domains, and no gateway names.
        """
        call.require_permission()
        gateway = self._gateway
        problems = merge_duplicates(gateway.heartbeat.problems())
        apps = gateway.monitor.impaired_apps(call.tenants)
        if not call.can_access(None):
            own = tenant_problems(
                problems,
                {item.id: item for item in problem_types(gateway.features)},
                lambda app_id: call.can_access(gateway.apps.tenant(app_id)),
                gateway.monitor.tenant_findings,
                apps.by_problem,
            )
            problems = shortened(own)
        now = time.time()
        is_new = now - gateway.started_at < RESOLVED_SECONDS
        lacks_history = is_new and not gateway.monitor.history.is_restored
        summary = summarize(
            problems,
            apps=apps,
            silent=self._silent(call),
            restarted_at=rfc3339(gateway.started_at) if lacks_history else None,
        )
        rows = [problem_json(item, now) for item in problems]
        return Reply({"summary": summary, "problems": rows})

    def _silent(self, call: ApiRequest) -> set[str]:
        """Return the gateways whose problems are unknown. Tenants don't learn their names."""
        silent = {
            item.report.name
            for item in self._gateway.heartbeat.presence()
            if item.silent
            and not item.report.leaving
            and item.report.receives_tenants(call.tenants or ())
        }
        return silent if call.tenants is None or not silent else {"a gateway"}

    @endpoint(
        "GET",
        "/api/v3/events",
        ResponseSpec(200, "The events, oldest first.", EventList),
    )
    async def list_events(self, call: ApiRequest, query: EventsAfter) -> Reply:
        """List recent events.

        Returns this gateway's recent events: host state changes, problems, reloads, and
        configuration changes with their authors.
        """
        text = query.match.lower()
        after = self._gateway.changes.events.after(query.after)
        since, until = query.bounds()
        matches = [
            event
            for event in after
            if since <= event.time <= until
            and (not query.app or query.app in event.apps)
            and text in event.text.lower()
        ]
        return Reply(
            {
                "events": [
                    {
                        "number": event.number,
                        "time": rfc3339(event.time),
                        "kind": event.kind.value,
                        "text": event.text,
                    }
                    for event in matches[-query.last :]
                ],
                "found": len(matches),
            }
        )


def problem_json(shared: SharedProblem, now: float) -> dict[str, Any]:
    """Return a problem as JSON. `now` is in Unix seconds."""
    problem = shared.problem
    ended = problem.ended
    root = None
    if shared.shown_under is not None:
        root_id, kind, name = shared.shown_under
        root = {"id": root_id, "subject": {"kind": kind, "name": name}}
    return {
        "id": problem.id,
        "subject": {"kind": problem.kind, "name": problem.name},
        "severity": problem.severity.value,
        "since": rfc3339(problem.since),
        "duration_seconds": round(max(0.0, (now if ended is None else ended) - problem.since), 1),
        "occurrences": problem.times,
        "resolved_at": None if ended is None else rfc3339(ended),
        "message": problem.message,
        "effect": problem.effect,
        "next_step": problem.next,
        "runbook": f"{RUNBOOK}#{problem.id}",
        "requests": problem.requests,
        "count": problem.count,
        "gateways": list(shared.gateways),
        "grouped_under": root,
    }
