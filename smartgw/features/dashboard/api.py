"""Serves the dashboard's tables and live updates (contract 17.13 to 17.21).

The dashboard uses the same API as the CLI, on the internal listener. The live stream sends only the
responses that have changed.
"""

import asyncio
import contextlib
import json
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Literal, TypeVar

from aiohttp import web
from pydantic import Field

from smartgw.base.rights import Right
from smartgw.base.telemetry.problem import Severity, SubjectKind
from smartgw.control.api import models
from smartgw.control.api.authentication import (
    READ_ONLY_ISSUER,
    Credentials,
)
from smartgw.control.api.operations import (
    BoundOperation,
    Call,
    Endpoints,
    Operation,
    OperationHandler,
    Reply,
    ResponseSpec,
    arguments,
    endpoint,
    to_response,
)
from smartgw.control.api.resources import top_rows
from smartgw.control.api.responses import (
    ApiError,
    add_standard_headers,
    catch_errors,
    rfc3339,
)
from smartgw.control.context import Context
from smartgw.features.apps.records import AppStateName
from smartgw.features.dashboard.tables import AppTable, Column, HostTable, SortableTable
from smartgw.features.hosts.api.hosts import host_json
from smartgw.features.hosts.api.models import HostDetail
from smartgw.features.hosts.feature import HostsFeature
from smartgw_hosts.registry.records import HostRecord

_BASE: Final = "/api/v3/"

# ---- tables ----

T = TypeVar("T")


class TableQuery(models.Model):
    """Filtering and sorting options for a table."""

    sort: str = Field(
        default="",
        max_length=20,
        description=(
            "The field to sort by. Prefix it with `-` for descending order. By default, rows "
            "with problems come first."
        ),
        examples=["-requests"],
    )
    match: str = Field(default="", max_length=300, description="Only rows that contain this text.")
    limit: models.PageSize = models.DEFAULT_PAGE


class HostTableQuery(TableQuery):
    """Filtering and sorting options for the host table."""

    app: str = Field(default="", max_length=256, description="Only hosts of this app.")


class AppRow(models.Model):
    """An app as seen by this gateway. Counts cover the last minute."""

    app_id: str = Field(examples=["shop"])
    state: AppStateName | None = Field(description="Null if the app is not registered.")
    problem: Literal["critical", "warning", "info"] | None = Field(
        description="The severity of the app's worst problem."
    )
    owner: str | None = Field(examples=["eu-1"])
    healthy: int = Field(examples=[2])
    hosts: int = Field(examples=[2])
    requests: int = Field(examples=[1204])
    failed: int = Field(
        examples=[3],
        description="5xx responses from the app plus gateway errors, excluding rejected requests.",
    )
    median_ms: float | None = Field(examples=[12.0])
    limit: int | None = Field(examples=[600], description="Null if the gateway's default applies.")


class AppRows(models.Model):
    """The first rows of the app table. `found` is the total number of matching rows."""

    apps: list[AppRow]
    found: int = Field(examples=[1])
    total: int = Field(examples=[1])


class HostRow(HostDetail):
    """A host and its request counts for the last minute."""

    requests: int = Field(examples=[602])
    failed: int = Field(examples=[1], description="5xx responses from the host's apps.")
    median_ms: float | None = Field(examples=[12.0])


class HostRows(models.Model):
    """The first rows of the host table. `found` is the total number of matching rows."""

    hosts: list[HostRow]
    found: int = Field(examples=[1])
    total: int = Field(examples=[1])


class GatewayRow(models.Model):
    """A gateway, as of its latest report."""

    gateway: str = Field(examples=["gw-1"])
    cluster: str = Field(examples=["eu-1"])
    version: str = Field(examples=["1.4.2"])
    mode: str = Field(
        examples=["live"],
        description=(
            "`live`, `starting`, or `last_good` while the gateway uses the state cached on disk."
        ),
    )
    current: bool = Field(
        examples=[True], description="Whether the gateway has reported within the last minute."
    )
    forwards: dict[str, int] = Field(
        examples=[{"us-1": 12}],
        description="Requests forwarded in the last minute, by target cluster.",
    )


class ClusterRow(models.Model):
    """A cluster in the directory."""

    cluster: str = Field(examples=["eu-1"])
    state: str = Field(examples=["active"])
    addresses: list[str] = Field(examples=[["https://gw-1.eu.example:8443"]])
    unreachable: dict[str, str] = Field(
        examples=[{}],
        description="The error for each gateway address, if the cluster is unreachable.",
    )


class ClusterOverview(models.Model):
    """The clusters, gateways and host counts as seen by this gateway."""

    gateway: str = Field(examples=["gw-1"])
    cluster: str = Field(examples=["eu-1"])
    ready: bool
    missing: list[str] = Field(examples=[[]], description="Reasons why the gateway is not ready.")
    clusters: list[ClusterRow]
    gateways: list[GatewayRow]
    healthy: int = Field(examples=[41], description="Healthy hosts.")
    hosts: int = Field(examples=[43])


class OverviewApi(Endpoints, tag="gateway"):
    """API operations for the dashboard's tables."""

    def __init__(self, gateway: Context) -> None:
        self._gateway = gateway

    @endpoint(
        "GET",
        f"{_BASE}overview/apps",
        ResponseSpec(200, "The first rows.", AppRows),
    )
    async def overview_apps(self, call: Call, query: TableQuery) -> Reply:
        """List apps for the dashboard.

        Returns registered and announced apps with their host counts and traffic for the last
        minute. By default, apps with problems come first.
        """
        gateway, severities = self._gateway, dict[str, Severity]()
        for entry in gateway.heartbeat.problems():
            problem = entry.problem
            if problem.kind == SubjectKind.APP and problem.ended is None:
                # Problems are sorted by severity, so the first is the worst.
                severities.setdefault(problem.name, problem.severity)
        table = AppTable(
            desired=None if gateway.store is None else gateway.store.state,
            owner=gateway.apps.owner,
            hosts=gateway.feature(HostsFeature).monitor,
            traffic=gateway.monitor.traffic,
            severities=severities,
        )
        return Reply(
            await _query_table(
                name="apps", rows=table.all(), table=table, query=query, build_row=table.row
            )
        )

    @endpoint(
        "GET",
        f"{_BASE}overview/hosts",
        ResponseSpec(200, "The first rows.", HostRows),
    )
    async def overview_hosts(self, call: Call, query: HostTableQuery) -> Reply:
        """List hosts for the dashboard.

        Returns the hosts of this cluster with their traffic for the last minute. By default,
        unhealthy hosts come first.
        """
        table = HostTable(self._gateway.monitor.traffic)
        feature = self._gateway.feature(HostsFeature)
        hosts = (entry for entry in feature.known.all() if query.app in ("", *entry.apps))
        now, dialed = time.monotonic(), feature.dialed
        offset = time.time() - now
        is_closed = self._gateway.feature(HostsFeature).is_app_closed

        def row(host: HostRecord) -> dict[str, Any]:
            return host_json(host, now, offset, dialed, is_closed) | table.counts(host)

        return Reply(
            await _query_table(name="hosts", rows=hosts, table=table, query=query, build_row=row)
        )

    @endpoint(
        "GET", f"{_BASE}overview/clusters", ResponseSpec(200, "The clusters.", ClusterOverview)
    )
    async def overview_clusters(self, call: Call) -> Reply:
        """List clusters and gateways.

        Returns their states and versions, and the number of requests forwarded between them.
        """
        gateway = self._gateway
        heartbeat = gateway.heartbeat
        hosts = gateway.feature(HostsFeature).monitor
        readiness = gateway.readiness.check()
        reports = heartbeat.gateways()
        local_report = reports[0][0]
        listed = () if gateway.view.clusters is None else gateway.view.clusters.clusters
        gateways = [
            {
                "gateway": report.gateway,
                "cluster": report.cluster,
                "version": report.version,
                "mode": report.mode,
                "current": current,
                "forwards": dict(report.forwards),
            }
            for report, current in reports
        ]
        clusters = [
            {
                "cluster": cluster.id,
                "state": cluster.state.value,
                "addresses": [address.url for address in cluster.gateways],
                "unreachable": dict(heartbeat.unreachable.get(cluster.id, {})),
            }
            for cluster in listed
        ]
        return Reply(
            {
                "gateway": local_report.gateway,
                "cluster": local_report.cluster,
                "ready": readiness.ready,
                "missing": list(readiness.missing),
                "clusters": clusters,
                "gateways": gateways,
                "healthy": hosts.healthy,
                "hosts": hosts.total,
            }
        )


async def _query_table(
    name: str,
    rows: Iterable[T],
    table: SortableTable[T],
    query: TableQuery,
    build_row: Callable[[T], dict[str, Any]],
) -> dict[str, Any]:
    """Return the first matching rows under the key `name`, with the matching and total counts."""
    columns: dict[str, Column[T]] = {"": table.urgency, **table.columns}
    column, text = query.sort.removeprefix("-"), query.match.lower()
    if column not in columns:
        message = f"sort: must be one of {', '.join(table.columns)}"
        raise ApiError(400, "bad_parameter", message, parameter="sort")
    first, found, total = await top_rows(
        rows,
        columns[column],
        query.limit,
        lambda row: not text or table.matches(row, text),
        largest=query.sort.startswith("-"),
        name=next(iter(table.columns.values())),
    )
    built_rows = []
    for row in first:
        built_rows.append(build_row(row))
        await asyncio.sleep(0)
    return {name: built_rows, "found": found, "total": total}


# ---- live stream ----

MAX_STREAMS: Final = 50
MAX_PATHS_PER_STREAM: Final = 10
"""Maximum number of paths that one stream can subscribe to."""
UPDATE_INTERVAL: Final = 1.0
KEEPALIVE_INTERVAL: Final = 5.0
"""Seconds without changes after which a keepalive event is sent."""
STREAM_SECONDS: Final = 3600.0
"""Maximum lifetime of a stream, after which the dashboard must authenticate again."""
_REFRESH_FACTOR: Final = 500.0
_MAX_REFRESH_DELAY: Final = 2.5
"""A response is refreshed after `_REFRESH_FACTOR` times its build time, up to this many seconds."""
_SLOW_RESPONSE_SECONDS: Final = 0.02
_COOLDOWN_FACTOR: Final = 20.0
"""After a slow response, all slow responses are postponed by this multiple of its build time, so
that proxy traffic has priority.
"""
_VOLATILE_VALUES: Final = re.compile(r'seconds":[0-9.]+|\.[0-9]{3}Z"')
"""Matches values that change with time alone: durations, and the milliseconds of timestamps, which
are derived from two clocks.
"""


class LiveQuery(models.Model):
    """The API paths that a stream subscribes to."""

    paths: str = Field(
        min_length=1,
        max_length=4000,
        description=f"Space-separated paths relative to `{_BASE}`, including their query strings.",
        examples=["problems hosts?limit=100"],
    )


@dataclass(slots=True)
class _CachedResponse:
    """The cached response of an operation, shared by all streams that subscribe to it.

    Attributes:
        version: incremented on every change.
        content_hash: a hash of the text, excluding values that change with time alone.
        due: the monotonic time of the next refresh.
        seconds: how long the last refresh took.
    """

    streams: int = 0
    version: int = 0
    text: str = ""
    content_hash: int = 0
    due: float = 0.0
    seconds: float = 0.0


class LiveStreams(Endpoints, tag="gateway"):
    """Streams the responses of read-only, unmetered JSON operations."""

    def __init__(
        self, routes: Callable[[], Iterable[BoundOperation]], credentials: Credentials
    ) -> None:
        self._routes = routes
        self._credentials = credentials
        self._responses: dict[tuple[str | None, str], _CachedResponse] = {}
        self._open = 0
        self._cooldown_until = 0.0
        self._refresh_lock = asyncio.Lock()
        self._closing = asyncio.Event()

    @cached_property
    def _read_operations(self) -> list[tuple[re.Pattern[str], Operation, OperationHandler]]:
        return [
            (operation.pattern, operation, handler)
            for operation, handler in self._routes()
            if (operation.method, operation.media_type) == ("GET", "application/json")
            and not (operation.metered or operation.internal)
            and operation.required_right is Right.READ
        ]

    async def end(self, application: web.Application) -> None:
        """Close all streams, so that dashboards reconnect to the next generation."""
        self._closing.set()

    @endpoint(
        "GET",
        f"{_BASE}live",
        ResponseSpec(200, "The events."),
        ResponseSpec(
            503,
            f"{MAX_STREAMS} streams are already open, or the gateway is shutting down.",
            models.Error,
        ),
        query=LiveQuery,
        media_type="text/event-stream",
        internal=True,
    )
    async def stream_updates(self, call: Call) -> web.StreamResponse:
        """Stream changes to the responses of other operations.

        Server-sent events: `{"time": ..., "may_write": ..., "answers": {PATH: ANSWER}}`. The first
        event contains all responses. Later events, at most one per second, contain only those that
        have changed. A slow client receives only the latest version. Changes to durations alone do
        not trigger an event.
        """
        request, paths = call.request, tuple(dict.fromkeys(call.query.paths.split()))
        if len(paths) > MAX_PATHS_PER_STREAM:
            message = f"paths: a stream can subscribe to at most {MAX_PATHS_PER_STREAM} paths"
            raise ApiError(400, "bad_parameter", message, parameter="paths")
        if self._open >= MAX_STREAMS or self._closing.is_set():
            reason = (
                "the gateway is shutting down"
                if self._closing.is_set()
                else f"{MAX_STREAMS} streams are already open"
            )
            raise ApiError(
                503, "stream_unavailable", f"{reason}; try again", headers={"Retry-After": "5"}
            )
        # Prevent a proxy in front of the gateway from buffering the events.
        headers = {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
        response = web.StreamResponse(headers=headers)
        add_standard_headers(response, request)
        # Cached per client address, because the explain operation depends on the caller's address.
        subscriptions = {
            path: self._responses.setdefault((request.remote, path), _CachedResponse())
            for path in paths
        }
        self._open += 1
        for answer in subscriptions.values():
            answer.streams += 1
        try:
            await response.prepare(request)
            if request.method == "GET":
                await self._send(response, call, subscriptions)
        except ConnectionError:
            pass  # the client has disconnected
        finally:
            self._open -= 1
            for path, answer in subscriptions.items():
                answer.streams -= 1
                if not answer.streams:
                    del self._responses[request.remote, path]
        return response

    async def _send(
        self, response: web.StreamResponse, call: Call, subscriptions: dict[str, _CachedResponse]
    ) -> None:
        loop, request = asyncio.get_running_loop(), call.request
        end = loop.time() + min(STREAM_SECONDS, call.service.ends - time.time())
        may_write = json.dumps(call.service.issuer != READ_ONLY_ISSUER)
        sent = dict.fromkeys(subscriptions, 0)
        sent_at = 0.0
        while not self._closing.is_set() and loop.time() < end:
            if (transport := request.transport) is None:
                return
            if self._credentials.is_revoked(request.headers.getall("Authorization", ())):
                return
            # Skip this round while the client has not yet read the previous event.
            if not transport.get_write_buffer_size():
                for path, answer in subscriptions.items():
                    await self._refresh(answer, path, call)
                changed = [
                    path for path in subscriptions if sent[path] != subscriptions[path].version
                ]
                if changed or loop.time() - sent_at >= KEEPALIVE_INTERVAL:
                    answers = ",".join(f"{json.dumps(p)}:{subscriptions[p].text}" for p in changed)
                    head = f'"time":"{rfc3339(time.time())}","may_write":{may_write}'
                    event = f'{{{head},"answers":{{{answers}}}}}'
                    sent |= {path: subscriptions[path].version for path in changed}
                    sent_at = loop.time()
                    await response.write(f"data: {event}\n\n".encode())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(UPDATE_INTERVAL):
                    await self._closing.wait()

    async def _refresh(self, answer: _CachedResponse, path: str, call: Call) -> None:
        """Refresh a cached response if it is due and no other stream has refreshed it already."""
        loop = asyncio.get_running_loop()
        async with self._refresh_lock:
            started = loop.time()
            if started < answer.due or (
                answer.seconds > _SLOW_RESPONSE_SECONDS and started < self._cooldown_until
            ):
                return
            response = await catch_errors(
                self._call_operation(path, call), call.request, f"{_BASE}{path}"
            )
            assert isinstance(response, web.Response)
            await asyncio.sleep(0)
            text = (response.text or "null").strip()
            content_hash = hash(_VOLATILE_VALUES.sub("", text))
            if content_hash != answer.content_hash:
                answer.version += 1
            answer.text = text
            answer.content_hash = content_hash
            now = loop.time()
            answer.seconds = now - started
            answer.due = now + min(
                _MAX_REFRESH_DELAY, max(UPDATE_INTERVAL / 2, _REFRESH_FACTOR * answer.seconds)
            )
            if answer.seconds > _SLOW_RESPONSE_SECONDS:
                self._cooldown_until = now + _COOLDOWN_FACTOR * answer.seconds
            # Yield to proxy traffic before any stream builds the next response.
            await asyncio.sleep(0)

    async def _call_operation(self, target: str, call: Call) -> web.StreamResponse:
        path, _, query = f"{_BASE}{target}".partition("?")
        for pattern, operation, handler in self._read_operations:
            if pattern.fullmatch(path):
                operation_call = Call(
                    call.request, call.caller, *arguments(operation, path, query), None
                )
                return to_response(await handler(operation_call))
        raise web.HTTPNotFound
