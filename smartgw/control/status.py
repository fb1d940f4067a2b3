"""Collects the status, findings and metrics of the whole gateway."""

import asyncio
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from typing import Any

from smartgw.base.build import native
from smartgw.base.build.compiler import missing_prerequisite
from smartgw.base.os.resources import has_memory_to_compile
from smartgw.control.health.capacity import exhaustion_findings
from smartgw.control.health.compiled import compilation_findings, is_build_running
from smartgw.control.health.problems import JOB_FAILING, PYTHON_CHANGED
from smartgw.control.health.redis_health import RedisHealth
from smartgw.control.readiness import ReadinessTracker
from smartgw.control.services import Services
from smartgw.control.workers.slot import WorkerSlot
from smartgw.state.nats_connection import bucket_findings
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.metrics import Family, by_label, counter, gauge
from smartgw.telemetry.outcomes import totals
from smartgw.telemetry.problem import Finding
from smartgw_hosts.tasks import failing_jobs
from smartgw_hosts.version import python_changed


class GatewayHealth:
    """Combines the status, findings and metrics of the core services and the features."""

    def __init__(
        self,
        context: Services,
        readiness: ReadinessTracker,
        issuer_findings: Callable[[], Iterable[Finding]],
    ) -> None:
        self._context = context
        self._readiness = readiness
        self._issuer_findings = issuer_findings
        self._redis = RedisHealth(context.settings)
        self._has_memory_to_compile = has_memory_to_compile()
        self._is_checkout = native.is_checkout()

    @property
    def mode(self) -> str:
        """The gateway's mode: `starting`, `live` or `last_good`. See `GatewayReport`."""
        shared = self._context.shared
        if shared.known and not shared.source.live:
            return "last_good"
        return "live" if self._readiness.complete else "starting"

    def findings(self) -> Iterator[Finding]:
        """Yield the current findings, except for those that only `Feature.check` produces."""
        context = self._context
        counters = context.data_plane.counters()
        yield from context.staleness.findings()
        yield from context.nats.findings()
        yield from self._issuer_findings()
        yield from context.data_plane.findings()
        for errors in failing_jobs():
            yield Finding(JOB_FAILING, {"job": errors.job, "kind": errors.kind})
        yield from context.recovery.findings(time.time())
        yield from context.applier.findings()
        yield from self._redis.findings(counters, time.monotonic())
        yield from self._context.resolver.findings()
        yield from exhaustion_findings(counters)
        yield from compilation_findings(
            context.settings.listen,
            compiled=native.active(),
            building=not native.active() and is_build_running(),
            disabled=os.environ.get(native.VARIABLE) == "off",
            checkout=self._is_checkout,
            has_memory=self._has_memory_to_compile,
            platform=sys.platform,
            missing_prerequisite=missing_prerequisite,
        )
        if python_changed():
            yield Finding(PYTHON_CHANGED, {"machines": f"gateway {context.settings.gateway}"})
        for feature in context.features:
            yield from feature.findings()
        yield from bucket_findings(context.nats_client, context.shared.findings())

    async def status(self) -> dict[str, Any]:
        """Return the status as JSON values, by section."""
        context = self._context
        settings = context.settings
        await context.nats.refresh()
        counters = context.data_plane.counters()
        status: dict[str, Any] = {
            "gateway": {
                "id": settings.gateway,
                "cluster": settings.cluster,
                "version": context.heartbeat.version,
                "compiled": native.active(),
                "pid": os.getpid(),
                "started_at": context.started_at,
                "base_domains": list(settings.base_domains),
                "http": list(settings.listen.http),
                "https": list(settings.listen.https),
                "internal": settings.listen.internal,
                "phase": context.drain.phase.value,
            },
            "shared_state": context.shared.status(),
            "nats": context.nats.status(),
            "redis": self._redis.status(counters),
            **_sections(context, counters),
        }
        for feature in context.features:
            for name, section in (await feature.status()).items():
                status[name] = status[name] | section if name in status else section
        return status

    def metrics(self) -> Iterator[Family]:
        """Yield the metrics of the gateway."""
        context = self._context
        yield from _families(context)
        yield from context.shared.families()
        for feature in context.features:
            yield from feature.metrics()


def _sections(context: Services, counters: Counters) -> dict[str, Any]:
    """Return the numeric sections of the status."""
    client = context.nats_client
    written, dropped = context.data_plane.log_lines()
    overload = context.data_plane.local.listeners.server.overload
    memory = overload.limit
    max_connections, _ = memory.connections(context.settings.limits)
    sections: dict[str, Any] = {
        "nats_client": {
            "connected": client.connected,
            "servers": len(context.settings.nats.servers),
            "reconnects": max(0, client.counters["generations"] - 1),
            "drops": client.counters["drops"],
        },
        "traffic": {
            "requests": sum(counters.requests),
            "in_flight": counters.requests_in_flight,
            "connections": counters.connections,
            "upstream_connections": counters.upstream_connections,
            "by_status": {f"{n}xx": count for n, count in enumerate(counters.requests) if n},
            "declined_forwards": counters.declined_forwards,
            "gateway_errors": {
                reason.value: count for reason, count in counters.gateway_errors.items() if count
            },
        },
        "limits": {
            "limited": dict(counters.rate_limited_requests),
            "callers": counters.rate_limit_callers,
            "overflows": counters.rate_limit_overflows,
            "local_fallbacks": counters.rate_limit_local_fallbacks,
            "budget_check_failures": counters.budget_check_failures,
        },
        "memory_limit": {
            "total": memory.total,
            "per_process": overload.pressure.limit,
            "source": memory.source.value,
            "connections_per_process": max_connections,
        },
        "access_log": {"written": written, "dropped": dropped},
    }
    sections["workers"] = [
        {
            "number": worker.number,
            "pid": worker.pid,
            "replica_id": worker.replica_id,
            "serving": worker.serving.is_set(),
            "restarts": worker.restarts.count,
            "connections": worker.report.connections,
            "memory": worker.memory,
        }
        for worker in context.data_plane.slots
    ]
    return sections


def _families(context: Services) -> Iterable[Family]:
    """Yield the metrics of the data plane and the NATS connection."""
    client = context.nats_client
    counters = context.data_plane.counters()
    yield by_label(
        "smartgw_requests_total",
        (
            "Completed requests by status class. 0xx means that the client disconnected before a "
            "response."
        ),
        "status_class",
        {f"{n}xx": count for n, count in enumerate(counters.requests)},
    )
    yield by_label(
        "smartgw_request_outcomes_total",
        "Completed requests by outcome.",
        "outcome",
        totals(counters),
    )
    yield Family(
        "smartgw_request_duration_seconds",
        "Time from receiving the request headers to sending the last byte of the response.",
        "histogram",
        {(): counters.duration},
    )
    for field in fields(Counters):
        if "help" in field.metadata:
            yield _field_family(field.name, field.metadata, getattr(counters, field.name))
    yield by_label(
        "smartgw_peer_connections_total",
        "Connections established with gateways in other clusters, by direction.",
        "direction",
        {
            "outbound": counters.peer_connections_opened,
            "inbound": counters.peer_connections_accepted,
        },
    )
    yield gauge(
        "smartgw_redis_up",
        "0 if any process has lost its connection to Redis, otherwise 1.",
        int(not counters.redis_disconnected),
    )
    yield gauge(
        "smartgw_nats_connected",
        "Whether the gateway is connected to NATS (1) or not (0).",
        int(client.connected),
    )
    yield counter(
        "smartgw_nats_messages_received_total",
        "Messages received from NATS.",
        client.counters["messages"],
    )
    yield counter(
        "smartgw_nats_messages_dropped_total",
        "NATS messages dropped because the queue was full.",
        client.counters["drops"],
    )
    yield gauge(
        "smartgw_asyncio_tasks",
        "Number of asyncio tasks in the control process.",
        len(asyncio.all_tasks()),
    )
    written, dropped = context.data_plane.log_lines()
    yield counter("smartgw_access_log_lines_total", "Access log lines written.", written)
    yield counter(
        "smartgw_access_log_dropped_total",
        "Access log lines dropped because they could not be written in time.",
        dropped,
    )
    lag = context.data_plane.lag
    yield gauge(
        "smartgw_event_loop_lag_seconds",
        "Maximum event loop lag of a worker in the last 10 seconds.",
        lag.recent(time.monotonic()),
    )
    yield gauge(
        "smartgw_event_loop_lag_max_seconds",
        "Maximum event loop lag of a worker since the gateway started.",
        lag.maximum,
    )
    yield from _worker_families(context.data_plane.slots)


def _field_family(name: str, spec: Mapping[str, str], value: Any) -> Family:
    """Return the metric family for a field of `Counters`."""
    if spec["kind"] == "gauge":
        return gauge(f"smartgw_{name}", spec["help"], value)
    name = f"smartgw_{name.removesuffix('_total')}_total"
    if "label" not in spec:
        return counter(name, spec["help"], value)
    # The reasons for failed peer handshakes include "ok".
    counts = {str(key): count for key, count in value.items() if key != "ok"}
    return by_label(name, spec["help"], spec["label"], counts)


def _worker_families(workers: Sequence[WorkerSlot]) -> Iterable[Family]:
    """Yield the metrics of each worker slot. Slots have fixed numbers, processes do not."""
    yield gauge(
        "smartgw_workers",
        "Worker processes that are serving traffic.",
        sum(w.serving.is_set() for w in workers),
    )
    yield by_label(
        "smartgw_worker_restarts_total",
        "Worker restarts after an unexpected exit.",
        "worker",
        {str(worker.number): worker.restarts.count for worker in workers},
    )
    yield by_label(
        "smartgw_worker_cpu_seconds_total",
        "User and system CPU time used by each worker.",
        "worker",
        {str(worker.number): worker.cpu for worker in workers},
    )
    yield by_label(
        name="smartgw_worker_resident_memory_bytes",
        help="Resident memory of each worker.",
        label="worker",
        values={str(worker.number): worker.memory for worker in workers},
        kind="gauge",
    )
