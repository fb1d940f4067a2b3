"""The API's operations on health, status, metrics and problems (contract 11.3, 10.1, 17)."""

import resource
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

from aiohttp import web

from smartgw.base.errors import ANSWERS, Reason
from smartgw.base.telemetry import metrics
from smartgw.base.telemetry.failed_requests import WrongRequest
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.traffic_counts import median_ms
from smartgw.control.api.operations import (
    Access,
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.relay import ReadCall, Relay
from smartgw.control.api.responses import rfc3339
from smartgw.control.context import Context
from smartgw.control.feature import problem_types
from smartgw.control.health import models
from smartgw.control.health.heartbeat import SharedProblem
from smartgw.control.health.traffic import STEP

RUNBOOK = "docs/runbooks.md"


class Observed(Endpoints, tag="health"):
    """Health, metrics and status."""

    def __init__(self, gateway: Context, relay: Relay) -> None:
        self._gateway = gateway
        self.bounds = relay.extend(self.bounds)

    @endpoint("GET", "/healthz", ResponseSpec(200, "It is.", models.Alive), access=Access.OPEN)
    async def healthz(self, call: Call) -> Reply:
        """Is the process alive.

        For a supervisor. Whether traffic may come is `/readyz`'s to say.
        """
        return Reply({"status": "alive"})

    @endpoint(
        "GET",
        "/readyz",
        ResponseSpec(200, "Ready.", models.Ready),
        ResponseSpec(503, "Not ready: `missing` says why.", models.Ready),
        access=Access.OPEN,
        internal=True,
    )
    async def readyz(self, call: Call) -> Reply:
        """May traffic come.

        For load balancers: what is missing for traffic, and what works less well than it could.
        """
        readiness = self._gateway.readiness.check()
        return Reply(asdict(readiness), 200 if readiness.ready else 503)

    @endpoint(
        "GET",
        "/metrics",
        ResponseSpec(200, "The metrics."),
        access=Access.OPEN,
        media_type="text/plain",
        internal=True,
    )
    async def metrics(self, call: Call) -> web.Response:
        """Metrics.

        Prometheus text; label values come from closed sets.
        """
        await self._gateway.data_plane.refresh()
        families = [*self._common_families(), *self._gateway.health.metrics()]
        return web.Response(
            body=metrics.render(families).encode("utf-8"),
            headers={"Content-Type": metrics.CONTENT_TYPE},
        )

    @endpoint(
        "GET",
        "/api/v3/status",
        ResponseSpec(200, "The status.", models.Status),
        name="status",
        tag="gateway",
        relayed=True,
    )
    async def _status(self, call: ReadCall) -> Reply:
        """All that `smartgw status` shows.

        The gateway, its bus, traffic, hosts by state and apps.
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
            "smartgw_ready", "1 when the gateway is ready for traffic.", int(readiness.ready)
        )
        usage = resource.getrusage(resource.RUSAGE_SELF)
        yield Family(
            "process_cpu_seconds_total",
            "CPU time of this process, user and system.",
            "counter",
            {(): usage.ru_utime + usage.ru_stime},
        )
        yield metrics.gauge(
            "process_max_resident_memory_bytes",
            "Largest resident memory of this process.",
            usage.ru_maxrss * 1024,
        )
        present = (
            one.problem for one in self._gateway.monitor.history.courses if one.ended is None
        )
        counts = Counter(
            {(one.id, one.severity): 0 for one in problem_types(self._gateway.features)}
        )
        counts.update((problem.id, problem.severity) for problem in present)
        yield Family(
            "smartgw_problems",
            "Present problems of this gateway.",
            "gauge",
            {
                (("id", kind), ("severity", severity.value)): count
                for (kind, severity), count in counts.items()
            },
        )
        yield metrics.by_label(
            "smartgw_api_refused_total",
            "Credentials that the API refused.",
            "reason",
            {reason.value: count for reason, count in self._gateway.credentials.refused.items()},
        )
        yield metrics.counter(
            "smartgw_audit_lines_total", "Lines written.", self._gateway.audit.written
        )
        yield metrics.counter("smartgw_audit_lost_total", "Lines lost.", self._gateway.audit.lost)


class ProblemsApi(Endpoints, tag="gateway"):
    """Problems, events and traffic."""

    def __init__(self, gateway: Context, relay: Relay) -> None:
        self._gateway = gateway
        self.bounds = relay.extend(self.bounds)

    @endpoint(
        "GET",
        "/api/v3/problems",
        ResponseSpec(200, "The problems, the most urgent first.", models.ProblemList),
    )
    async def list_problems(self, call: Call) -> Reply:
        """What is wrong now, and what to do.

        The problems of all gateways that share the state, each with its cause, effect and next
        step. What follows from another problem is not listed.
        """
        now = time.time()
        return Reply(
            {"problems": [problem_json(one, now) for one in self._gateway.heartbeat.problems()]}
        )

    @endpoint(
        "GET",
        "/api/v3/events",
        ResponseSpec(200, "The events, the oldest first.", models.EventList),
    )
    async def list_events(self, call: Call, query: models.EventsAfter) -> Reply:
        """What has changed.

        The last events of this gateway: its hosts, problems, reloads, and changes with their
        author.
        """
        text = query.match.lower()
        after = self._gateway.changes.events.after(query.after)
        found = [event for event in after if text in event.text.lower()]
        return Reply(
            {
                "events": [
                    {
                        "number": event.number,
                        "time": rfc3339(event.time),
                        "kind": event.kind.value,
                        "text": event.text,
                    }
                    for event in found[-query.last :]
                ],
                "found": len(found),
            }
        )

    @endpoint(
        "GET",
        "/api/v3/traffic/{app_id}",
        ResponseSpec(200, "The counts; 0 for an app without requests.", models.AppTraffic),
        query=models.TrafficAt,
    )
    async def read_traffic(self, call: Call) -> Reply:
        """The last minute of an app.

        Its requests by host, and the errors of the gateway by reason; and the last 15 minutes in
        steps.
        """
        app_id = call.path["app_id"]
        traffic = self._gateway.monitor.traffic
        minute = traffic.minute(app_id)
        return Reply(
            {
                "gateway": self._gateway.settings.gateway,
                "app_id": app_id,
                "requests": minute.total().requests,
                "errors": minute.errors,
                "hosts": [
                    {
                        "host_id": host_id or None,
                        "requests": host.requests,
                        "failed": host.failed,
                        "median_ms": round(median_ms(host.times), 1) if host.times else None,
                    }
                    for host_id, host in sorted(minute.hosts.items())
                ],
                "history": self._steps(traffic.history.of(app_id, call.query.host)),
            }
        )

    @endpoint("GET", "/api/v3/traffic", ResponseSpec(200, "The steps.", models.GatewayTraffic))
    async def read_gateway_traffic(self, call: Call) -> Reply:
        """The last hour of this gateway.

        Its requests, failures and durations in steps.
        """
        history = self._gateway.monitor.traffic.history.of_gateway()
        gateway = self._gateway.settings.gateway
        return Reply({"gateway": gateway, "history": self._steps(history)})

    def _steps(self, history: dict[str, Any]) -> dict[str, Any]:
        ended = self._gateway.monitor.traffic.ended + time.time() - time.monotonic()
        return {"ended": rfc3339(ended), "step_seconds": STEP, **history}

    @endpoint(
        "GET",
        "/api/v3/requests",
        ResponseSpec(200, "The requests, the newest first.", models.WrongRequestList),
        relayed=True,
    )
    async def list_wrong_requests(self, call: ReadCall, query: models.WrongRequests) -> Reply:
        """The last requests that went wrong.

        They failed, were refused or took over a second. This gateway keeps the last 1,000 of each
        reason in memory.
        """
        found = self._gateway.monitor.requests.find(
            query.limit, request_id=query.id, app_id=query.app, host_id=query.host
        )
        offset = time.time() - time.monotonic()
        return Reply({"requests": [_request_json(one, offset) for one in found]})


def _request_json(request: WrongRequest, offset: float) -> dict[str, Any]:
    """Return a request as JSON. `offset` converts monotonic times to Unix seconds."""
    match request.kind:
        case "app_error":
            message = "The app itself answered so."
        case "slow":
            message = "The answer took over a second."
        case reason:
            message = ANSWERS[Reason(reason)].text
    if request.cause:
        message += f" Cause: {request.cause}."
    return {
        "request_id": request.request_id,
        "time": rfc3339(request.started + offset),
        "seconds": round(request.seconds, 3),
        "client": request.client,
        "method": request.method,
        "hostname": request.hostname,
        "path": request.path,
        "status": request.status,
        "reason": request.kind,
        "message": message,
        "app_id": request.app_id or None,
        "host_id": request.host_id or None,
        "cluster": request.cluster or None,
        "sender": request.sender or None,
        "attempts": request.attempts,
    }


def problem_json(shared: SharedProblem, now: float) -> dict[str, Any]:
    """Return a problem as JSON. `now` is in Unix seconds."""
    problem = shared.problem
    ended = problem.ended
    return {
        "id": problem.id,
        "subject": {"kind": problem.kind, "name": problem.name},
        "severity": problem.severity.value,
        "since": rfc3339(problem.since),
        "seconds": round(max(0.0, (now if ended is None else ended) - problem.since), 1),
        "times": problem.times,
        "resolved_at": None if ended is None else rfc3339(ended),
        "message": problem.message,
        "effect": problem.effect,
        "next": problem.next,
        "runbook": f"{RUNBOOK}#{problem.id}",
        "requests": problem.requests,
        "gateways": list(shared.gateways),
    }
