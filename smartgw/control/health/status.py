"""The sections of a gateway's status, and its metrics (contract 11.3)."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.histogram import Histogram
from smartgw.base.telemetry.metrics import Family, Labels, by_label, counter, gauge
from smartgw.base.telemetry.outcomes import totals
from smartgw.control.health.app_counts import AppTotals, CallLabels

if TYPE_CHECKING:
    from smartgw.control.workers.slot import WorkerSlot


@dataclass(frozen=True, slots=True)
class Facts:
    """The counters of all processes of the gateway at one moment.

    Attributes:
        bus, discovery: counters of these parts, empty before they start.
        refused: refused bus messages by reason.
        log: written and dropped lines of the access log.
        tasks: number of asyncio tasks in this process.
    """

    counters: Counters
    connected: bool
    servers: int
    bus: Mapping[str, int]
    discovery: Mapping[str, int]
    refused: Mapping[str, int]
    log: tuple[int, int]
    workers: Sequence["WorkerSlot"]
    tasks: int


def sections(facts: Facts) -> dict[str, Any]:
    """Return the numeric sections of the status."""
    counters, bus = facts.counters, facts.bus
    found: dict[str, Any] = {
        "bus": {
            "connected": facts.connected,
            "servers": facts.servers,
            "reconnects": max(0, bus.get("generations", 0) - 1),
            "drops": bus.get("drops", 0),
        },
        "traffic": {
            "requests": sum(counters.requests),
            "in_flight": counters.in_flight,
            "connections": counters.connections,
            "upstream_connections": counters.upstream_connections,
            "by_status": {f"{n}xx": count for n, count in enumerate(counters.requests) if n},
            "own_errors": {
                reason.value: count for reason, count in counters.own_errors.items() if count
            },
        },
        "limits": {
            "limited": dict(counters.limited),
            "callers": counters.limit_callers,
            "squeezed": counters.limit_squeezed,
            "alone": counters.limit_alone,
            "meter_unavailable": counters.meter_unavailable,
        },
        "discovery": {
            "messages": bus.get("messages", 0),
            "refused": {reason: count for reason, count in facts.refused.items() if count},
        },
        "access_log": {"written": facts.log[0], "dropped": facts.log[1]},
        "tunnels": {
            "open": counters.tunnels,
            "ended": {str(why): count for why, count in counters.tunnel_ends.items() if count},
            "refused": {
                str(why): count for why, count in counters.openings_refused.items() if count
            },
        },
    }
    if facts.workers:
        found["workers"] = [
            {
                "number": worker.number,
                "pid": worker.pid,
                "place": worker.place_id,
                "serving": worker.serving.is_set(),
                "restarts": worker.restarts.count,
                "connections": worker.connections,
                "memory": worker.memory,
            }
            for worker in facts.workers
        ]
    return found


def families(facts: Facts) -> Iterable[Family]:
    """Yield the metrics."""
    counters = facts.counters
    yield by_label(
        "smartgw_requests_total",
        "Finished requests by class of status; 0xx: the client disconnected.",
        "class",
        {f"{n}xx": count for n, count in enumerate(counters.requests)},
    )
    yield by_label(
        "smartgw_outcomes_total", "Finished requests by outcome.", "outcome", totals(counters)
    )
    yield Family(
        "smartgw_request_duration_seconds",
        "Time from the end of the request head to the last byte of the response.",
        "histogram",
        {(): counters.duration},
    )
    for field in fields(Counters):
        if field.metadata:
            yield _declared(field.name, field.metadata, getattr(counters, field.name))
    yield by_label(
        "smartgw_links_total",
        "Connections between gateways, by the side that opened them.",
        "opened_by",
        {"us": counters.links_opened, "peer": counters.links_accepted},
    )
    yield by_label(
        "smartgw_discovery_refused_total",
        "Refused messages of the bus.",
        "reason",
        dict(facts.refused),
    )
    if bus := facts.bus:
        yield gauge("smartgw_bus_connected", "1 while the bus is connected.", int(facts.connected))
        yield counter(
            "smartgw_bus_messages_total", "Messages received from the bus.", bus["messages"]
        )
        yield counter(
            "smartgw_bus_drops_total", "Messages dropped because the queue was full.", bus["drops"]
        )
    if proofs := facts.discovery:
        yield counter("smartgw_proofs_total", "Verifications of hosts.", proofs["proofs"])
        yield counter(
            "smartgw_proofs_failed_total", "Failed verifications of hosts.", proofs["proofs_failed"]
        )
        yield counter(
            "smartgw_stalls_total", "How often this process was suspended.", proofs["stalls"]
        )
    yield gauge("smartgw_tasks", "asyncio tasks of the control process.", facts.tasks)
    yield counter("smartgw_access_log_lines_total", "Lines written.", facts.log[0])
    yield counter("smartgw_access_log_dropped_total", "Lines lost.", facts.log[1])
    if facts.workers:
        yield from _worker_families(facts.workers)


def _declared(name: str, spec: Mapping[str, str], value: Any) -> Family:
    """Return the metric of a field of `Counters`."""
    if spec["kind"] == "gauge":
        return gauge(f"smartgw_{name}", spec["help"], value)
    name = f"smartgw_{name.removesuffix('_total')}_total"
    if "label" not in spec:
        return counter(name, spec["help"], value)
    # The reasons for failed peer handshakes include "ok".
    counts = {str(key): count for key, count in value.items() if key != "ok"}
    return by_label(name, spec["help"], spec["label"], counts)


def _worker_families(workers: Sequence["WorkerSlot"]) -> Iterable[Family]:
    """Yield the metrics of each worker slot. Slots have fixed numbers, processes do not."""
    yield gauge("smartgw_workers", "Workers that serve.", sum(w.serving.is_set() for w in workers))
    yield by_label(
        "smartgw_worker_restarts_total",
        "Workers that died.",
        "worker",
        {str(worker.number): worker.restarts.count for worker in workers},
    )
    yield by_label(
        "smartgw_worker_cpu_seconds_total",
        "CPU time of the workers, user and system.",
        "worker",
        {str(worker.number): worker.cpu for worker in workers},
    )
    yield by_label(
        name="smartgw_worker_resident_memory_bytes",
        help="Memory of the workers.",
        label="worker",
        values={str(worker.number): worker.memory for worker in workers},
        kind="gauge",
    )


_APP_BOUNDS: Final = tuple(4**step / 1000 for step in range(8))
"""In seconds. Few, since each app has them all."""


def app_families(apps: Mapping[str, AppTotals]) -> Iterator[Family]:
    """Yield the metrics by app (contract 17.24)."""
    yield Family(
        "smartgw_app_requests_total",
        "Finished requests for an app by class of status; 0xx: the client disconnected.",
        "counter",
        {
            (("app", app_id), ("class", f"{digit}xx")): count
            for app_id, app in apps.items()
            for digit, count in enumerate(app.requests.statuses)
            if count
        },
    )
    yield Family(
        "smartgw_app_errors_total",
        "Error responses of the gateway itself to requests for an app.",
        "counter",
        {
            (("app", app_id), ("reason", reason)): count
            for app_id, app in apps.items()
            for reason, count in app.errors.items()
        },
    )
    yield Family(
        "smartgw_upstream_requests_total",
        "Finished requests for an app by route and upstream, and for a catalogue by model and "
        "deployment.",
        "counter",
        {
            (("app", app_id), ("route", route), ("upstream", upstream)): count
            for app_id, app in apps.items()
            for (route, upstream), count in app.upstreams.items()
        },
    )
    yield Family(
        "smartgw_app_duration_seconds",
        "Duration of requests that hosts of this cluster answered.",
        "histogram",
        {(("app", app_id),): _durations(app) for app_id, app in apps.items()},
    )


def call_families(
    requests: Mapping[CallLabels, int], units: Mapping[CallLabels, int]
) -> Iterator[Family]:
    """Yield the metrics by app and caller (contract 14.22)."""
    for name, help_text, counts in (
        (
            "requests",
            "Requests by caller, for apps that ask for callers or have budgets.",
            requests,
        ),
        ("units", "Units that these requests cost.", units),
    ):
        samples: dict[Labels, float | Histogram] = {
            (("app", app_id), ("caller", caller), ("status", str(status))): count
            for (app_id, caller, status), count in counts.items()
        }
        yield Family(f"smartgw_caller_{name}_total", help_text, "counter", samples)


def _durations(app: AppTotals) -> Histogram:
    made = Histogram(_APP_BOUNDS)
    made.total = app.requests.seconds
    for bucket, count in app.requests.times.items():
        # Its milliseconds are below the square root of 2**bucket, and the bound is 4**step.
        made.counts[min(-(-bucket // 4), len(_APP_BOUNDS))] += count
    return made
