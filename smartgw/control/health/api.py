"""The API's operations on status, problems and hosts (contract 11.3, 10.1, 17)."""

import asyncio
import heapq
import json
import resource
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from itertools import chain
from operator import itemgetter
from typing import Any

from aiohttp import web

from smartgw.base.errors import ANSWERS, Reason
from smartgw.base.telemetry import metrics
from smartgw.base.telemetry.failed_requests import WrongRequest
from smartgw.base.telemetry.gen_ai import gen_ai_families
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.traffic_counts import median_ms
from smartgw.control.api import models
from smartgw.control.api.operations import Access, Bound, Call, Operation, Reply, ResponseSpec
from smartgw.control.api.relay import ReadCall, Relay
from smartgw.control.api.responses import ApiError, json_body, rfc3339
from smartgw.control.gateway_view import GatewayView
from smartgw.control.health.heartbeat import SharedProblem
from smartgw.control.health.status import app_families, call_families
from smartgw.control.health.traffic import STEP
from smartgw.features.hosts.api.models import HostBriefs, HostFull, HostFulls
from smartgw.features.tunnels.dialled import TunnelledHosts
from smartgw.state.desired import Desired
from smartgw_hosts.registry.records import HostRecord

MAX_APPS_IN_STATUS = 1000
# After this many hosts a walk over all of them lets traffic have its turn.
HOSTS_AT_ONCE = 256
LINES_AT_ONCE = 500
RUNBOOK = "docs/runbooks.md"

HEALTHZ = Operation(
    "healthz",
    "GET",
    "/healthz",
    "Is the process alive",
    "For a supervisor. Whether traffic may come is `/readyz`'s to say.",
    "health",
    Access.OPEN,
    (ResponseSpec(200, "It is.", models.Alive),),
)
READYZ = Operation(
    "readyz",
    "GET",
    "/readyz",
    "May traffic come",
    "For load balancers: what is missing for traffic, and what works less well than it could.",
    "health",
    Access.OPEN,
    (
        ResponseSpec(200, "Ready.", models.Ready),
        ResponseSpec(503, "Not ready: `missing` says why.", models.Ready),
    ),
)
METRICS = Operation(
    "metrics",
    "GET",
    "/metrics",
    "Metrics",
    "Prometheus text; label values come from closed sets.",
    "health",
    Access.OPEN,
    (ResponseSpec(200, "The metrics."),),
    media_type="text/plain",
)
APP_METRICS = Operation(
    "app_metrics",
    "GET",
    "/metrics/apps",
    "Metrics by app",
    "Prometheus text of the first 1,000 registered apps, counted since somebody first asked.",
    "health",
    Access.SERVICE,
    (ResponseSpec(200, "The metrics."),),
    media_type="text/plain",
)
HOSTS = Operation(
    "list_hosts",
    "GET",
    "/api/v3/hosts",
    "Hosts in full",
    "Every host that this gateway knows, with its state, the reason and since when.",
    "hosts",
    Access.SERVICE,
    (ResponseSpec(200, "A page of hosts, by id.", HostFulls),),
    query=models.Page,
)
HOST = Operation(
    "read_host",
    "GET",
    "/api/v3/hosts/{host_id}",
    "One host in full",
    "A host that this gateway knows.",
    "hosts",
    Access.SERVICE,
    (ResponseSpec(200, "The host.", HostFull),),
)
STATUS = Operation(
    "status",
    "GET",
    "/api/v3/status",
    "All that `smartgw status` shows",
    "The gateway, its bus, traffic, hosts by state and apps.",
    "gateway",
    Access.SERVICE,
    (ResponseSpec(200, "The status.", models.Status),),
)


class Observed:
    """The operations are in `internal` and `control`. `more` returns further metrics."""

    def __init__(
        self,
        gateway: GatewayView,
        relay: Relay,
        more: Callable[[], Iterable[Family]] = tuple,
    ) -> None:
        self._gateway = gateway
        self._more = more
        self.internal: tuple[Bound, ...] = (
            (READYZ, self._readyz),
            (METRICS, self._metrics),
            (APP_METRICS, self._app_metrics),
        )
        self.control: tuple[Bound, ...] = (
            relay.bind(HOSTS, self._hosts),
            relay.bind(HOST, self._host),
            relay.bind(STATUS, self._status),
        )

    async def _readyz(self, call: Call) -> Reply:
        readiness = self._gateway.readiness()
        return Reply(asdict(readiness), 200 if readiness.ready else 503)

    async def _metrics(self, call: Call) -> web.Response:
        await self._gateway.refresh()
        families = [*self._common_families(), *self._gateway.metrics(), *self._more()]
        return web.Response(
            body=metrics.render(families).encode("utf-8"),
            headers={"Content-Type": metrics.CONTENT_TYPE},
        )

    async def _app_metrics(self, call: Call) -> web.Response:
        apps, lines = self._gateway.watch.apps, []
        families = chain(
            app_families(apps.read()),
            call_families(*apps.read_calls()),
            gen_ai_families(apps.models.series),
        )
        for number, line in enumerate(metrics.lines(families), 1):
            lines.append(f"{line}\n")
            if number % LINES_AT_ONCE == 0:
                await asyncio.sleep(0)
        return web.Response(
            body="".join(lines).encode("utf-8"), headers={"Content-Type": metrics.CONTENT_TYPE}
        )

    async def _hosts(self, call: ReadCall) -> Reply:
        page: models.Page = call.query
        later = (host for host in self._gateway.hosts() if host.host_id > page.cursor)
        found = heapq.nsmallest(page.limit + 1, later, key=lambda host: host.host_id)
        more = len(found) > page.limit
        found = found[: page.limit]
        now, dialled = time.monotonic(), self._gateway.tunnels.hosts
        offset, desired = time.time() - now, desired_of(self._gateway)
        return Reply(
            {
                "hosts": [host_json(host, now, offset, dialled, desired) for host in found],
                "next_cursor": found[-1].host_id if more else None,
            }
        )

    async def _host(self, call: ReadCall) -> Reply:
        host = self._gateway.host(call.path["host_id"])
        if host is None:
            raise unknown_host(call.path["host_id"])
        now, dialled = time.monotonic(), self._gateway.tunnels.hosts
        desired = desired_of(self._gateway)
        return Reply(host_json(host, now, time.time() - now, dialled, desired))

    async def _status(self, call: ReadCall) -> Reply:
        return Reply(await self.status())

    async def status(self) -> dict[str, Any]:
        """Return the status of this gateway as JSON values."""
        await self._gateway.refresh()
        hosts = self._gateway.hosts()
        states: Counter[str] = Counter()
        apps: dict[str, Counter[str]] = {}
        for number, host in enumerate(hosts):
            states[str(host.state)] += 1
            for app_id in host.apps:
                apps.setdefault(app_id, Counter())[str(host.state)] += 1
            if number % HOSTS_AT_ONCE == HOSTS_AT_ONCE - 1:
                await asyncio.sleep(0)
        shown = heapq.nsmallest(MAX_APPS_IN_STATUS, apps)
        return {
            "time": rfc3339(time.time()),
            **self._gateway.status(),
            "readiness": asdict(self._gateway.readiness()),
            "hosts": {"total": len(hosts), "by_state": dict(states)},
            "apps": {
                "total": len(apps),
                "shown": [{"app_id": app, "hosts": dict(apps[app])} for app in shown],
            },
        }

    def _common_families(self) -> Iterable[Family]:
        readiness = self._gateway.readiness()
        yield metrics.gauge(
            "smartgw_ready", "1 when the gateway is ready for traffic.", int(readiness.ready)
        )
        states = {"provisional": 0, "healthy": 0, "unhealthy": 0, "drained": 0}
        for host in self._gateway.hosts():
            states[str(host.state)] += 1
        yield metrics.by_label(
            name="smartgw_hosts", help="Hosts by state.", label="state", values=states, kind="gauge"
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


async def healthz(call: Call) -> Reply:
    """Respond that the process is running."""
    return Reply({"status": "alive"})


def unknown_host(host_id: str) -> ApiError:
    """Return the error for an unknown host."""
    return ApiError(404, "unknown_host", f"no host {host_id} is known", parameter="host_id")


def desired_of(gateway: GatewayView) -> Desired | None:
    """Return the shared state, or None without a store."""
    durable = gateway.durable
    return None if durable is None else durable.desired


def host_json(
    host: HostRecord,
    now: float,
    offset: float,
    dialled: TunnelledHosts | None = None,
    desired: Desired | None = None,
) -> dict[str, Any]:
    """Return a host as JSON.

    Args:
        offset: converts monotonic times to Unix seconds.
        dialled: the hosts that have tunnels.
        desired: the shared state, which knows the apps that are not for everybody.
    """
    tunnels = {} if dialled is None else dialled.tunnels(host.host_id)
    verified = None if host.verified_at is None else rfc3339(host.verified_at + offset)
    return {
        "host_id": host.host_id,
        "state": str(host.state),
        "reason": host.reason,
        "detail": host.detail,
        "since": rfc3339(host.since + offset),
        "since_seconds": round(now - host.since, 3),
        "verified_at": verified,
        "address": host.address,
        "pending_address": host.pending_address,
        "pending_reason": host.pending_reason,
        "apps": list(host.apps),
        "refused_apps": [
            {"app_id": app_id, "reason": reason} for app_id, reason in host.refused_apps
        ],
        "open_port": [] if tunnels or desired is None else _closed(host.apps, desired),
        "key": host.key.text,
        "weight": host.weight,
        "region": host.region,
        "version": host.version,
        "http2": host.http2,
        "boot": host.boot,
        "tunnels": [
            {
                "place": place,
                "since": rfc3339(tunnel.since + offset),
                "seconds": round(now - tunnel.since, 3),
                "round_trip": round(tunnel.round_trip, 4) or None,
            }
            for (place, _), tunnel in tunnels.items()
        ],
        "last_tunnel_end": (dialled and dialled.last_end(host.host_id)) or None,
    }


def _closed(apps: Sequence[str], desired: Desired) -> list[str]:
    """Return the apps that are not for everybody, but for whoever reaches the host's port."""
    return [app_id for app_id in apps if desired.is_closed(app_id)]


KEPT_SECONDS = 1.0
"""Maximum age of a cached list of hosts."""

HOSTS_IN_BRIEF = Operation(
    "discover_hosts",
    "GET",
    "/api/v3/discovery/hosts",
    "Hosts in brief",
    "The hosts of this cluster that were verified, up to a second old.",
    "discovery",
    Access.OPEN,
    (ResponseSpec(200, "A page of hosts, by id.", HostBriefs),),
    query=models.Page,
)


class DiscoveryApi:
    """Lists the verified hosts. The operation is in `bounds`.

    Other hosts are omitted, because anyone on the bus could announce them.
    """

    def __init__(self, gateway: GatewayView) -> None:
        self._gateway = gateway
        self._made_at = float("-inf")
        self._made = asyncio.Lock()
        self._hosts: list[tuple[str, str]] = []
        self.bounds: tuple[Bound, ...] = ((HOSTS_IN_BRIEF, self._page),)

    async def _page(self, call: Call) -> web.Response:
        asked: models.Page = call.query
        async with self._made:
            if time.monotonic() - self._made_at >= KEPT_SECONDS:
                self._hosts = await self._make()
                self._made_at = time.monotonic()
        hosts = self._hosts
        start = bisect_right(hosts, asked.cursor, key=itemgetter(0))
        page = hosts[start : start + asked.limit]
        following = json.dumps(page[-1][0] if start + asked.limit < len(hosts) else None)
        found = ",".join(text for _, text in page)
        return json_body(f'{{"hosts":[{found}],"next_cursor":{following}}}\n')

    async def _make(self) -> list[tuple[str, str]]:
        """Format all hosts in steps, so that requests are served meanwhile."""
        known = self._gateway.hosts()
        runs: list[list[tuple[str, str]]] = []
        for start in range(0, len(known), HOSTS_AT_ONCE):
            runs.append(
                sorted(
                    (
                        host.host_id,
                        json.dumps(
                            {
                                "host_id": host.host_id,
                                "state": str(host.state),
                                "region": host.region,
                            },
                            separators=(",", ":"),
                        ),
                    )
                    for host in known[start : start + HOSTS_AT_ONCE]
                    if host.verified_at is not None
                )
            )
            await asyncio.sleep(0)
        made: list[tuple[str, str]] = []
        for entry in heapq.merge(*runs):
            made.append(entry)
            if len(made) % HOSTS_AT_ONCE == 0:
                await asyncio.sleep(0)
        return made


PROBLEMS = Operation(
    "list_problems",
    "GET",
    "/api/v3/problems",
    "What is wrong now, and what to do",
    "The problems of all gateways that share the state, each with its cause, effect and next step. "
    "What follows from another problem is not listed.",
    "gateway",
    Access.SERVICE,
    (ResponseSpec(200, "The problems, the most urgent first.", models.ProblemList),),
)
EVENTS = Operation(
    "list_events",
    "GET",
    "/api/v3/events",
    "What has changed",
    "The last events of this gateway: its hosts, problems, reloads, and changes with their author.",
    "gateway",
    Access.SERVICE,
    (ResponseSpec(200, "The events, the oldest first.", models.EventList),),
    query=models.EventsAfter,
)
TRAFFIC = Operation(
    "read_traffic",
    "GET",
    "/api/v3/traffic/{app_id}",
    "The last minute of an app",
    "Its requests by host, and the errors of the gateway by reason; and the last 15 minutes in "
    "steps.",
    "gateway",
    Access.SERVICE,
    (ResponseSpec(200, "The counts; 0 for an app without requests.", models.AppTraffic),),
    query=models.TrafficAt,
)
ALL_TRAFFIC = Operation(
    "read_gateway_traffic",
    "GET",
    "/api/v3/traffic",
    "The last hour of this gateway",
    "Its requests, failures and durations in steps.",
    "gateway",
    Access.SERVICE,
    (ResponseSpec(200, "The steps.", models.GatewayTraffic),),
)
REQUESTS = Operation(
    "list_wrong_requests",
    "GET",
    "/api/v3/requests",
    "The last requests that went wrong",
    "They failed, were refused or took over a second. This gateway keeps the last 1,000 of each "
    "reason in memory.",
    "gateway",
    Access.SERVICE,
    (ResponseSpec(200, "The requests, the newest first.", models.WrongRequestList),),
    query=models.WrongRequests,
)


class ProblemsApi:
    """The operations are in `bounds`."""

    def __init__(self, gateway: GatewayView, relay: Relay) -> None:
        self._gateway = gateway
        self.bounds: tuple[Bound, ...] = (
            (PROBLEMS, self._problems),
            (EVENTS, self._events),
            (TRAFFIC, self._traffic),
            (ALL_TRAFFIC, self._all_traffic),
            relay.bind(REQUESTS, self._requests),
        )

    async def _problems(self, call: Call) -> Reply:
        now = time.time()
        return Reply(
            {"problems": [problem_json(one, now) for one in self._gateway.watch.problems()]}
        )

    async def _events(self, call: Call) -> Reply:
        asked: models.EventsAfter = call.query
        text = asked.match.lower()
        after = self._gateway.watch.events.after(asked.after)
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
                    for event in found[-asked.last :]
                ],
                "found": len(found),
            }
        )

    async def _traffic(self, call: Call) -> Reply:
        app_id = call.path["app_id"]
        traffic = self._gateway.watch.traffic
        minute = traffic.minute(app_id)
        return Reply(
            {
                "gateway": self._gateway.status()["gateway"]["id"],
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

    async def _all_traffic(self, call: Call) -> Reply:
        history = self._gateway.watch.traffic.history.of_gateway()
        gateway = self._gateway.status()["gateway"]["id"]
        return Reply({"gateway": gateway, "history": self._steps(history)})

    def _steps(self, history: dict[str, Any]) -> dict[str, Any]:
        ended = self._gateway.watch.traffic.ended + time.time() - time.monotonic()
        return {"ended": rfc3339(ended), "step_seconds": STEP, **history}

    async def _requests(self, call: ReadCall) -> Reply:
        asked: models.WrongRequests = call.query
        found = self._gateway.watch.requests.find(
            asked.limit, request_id=asked.id, app_id=asked.app, host_id=asked.host
        )
        offset = time.time() - time.monotonic()
        return Reply({"requests": [_request_json(one, offset) for one in found]})

    def families(self) -> Iterable[Family]:
        """Yield the metric of this gateway's problems. Others report their own."""
        present = (one.problem for one in self._gateway.watch.courses if one.ended is None)
        counts = Counter({(one.id, one.severity): 0 for one in self._gateway.problem_types})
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
