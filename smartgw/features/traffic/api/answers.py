"""Answers queries about this gateway's share of the installation."""

import asyncio
import contextlib
import hashlib
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain, product

from smartgw.base.errors import Reason
from smartgw.control.api.models import rfc3339
from smartgw.control.context import Context
from smartgw.features.hosts.api.hosts import HostRow
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.registry.records import HostRecord
from smartgw.features.traffic import messages, models
from smartgw.features.traffic.history import HANDLED, TIERS, SeriesKey
from smartgw.features.traffic.messages import MAX_RANKED
from smartgw.features.traffic.peers import Peers
from smartgw.features.traffic.recorder import Recorder, TallyTable, part_key
from smartgw.features.traffic.tally import Tally
from smartgw.telemetry.recent_requests import APP_REFUSED, MESSAGES, OK, FinishedRequest

_HOSTS_MAX_AGE_SECONDS = 60
"""Hosts are listed again at least this often, because clock skew is shown without a change."""
_DENIED = (401, 403)
_FLUSH_SECONDS = 0.25
"""Readers of recent requests make the workers report at most this often."""


class LocalAnswers:
    """The handlers of all queries in `messages`."""

    def __init__(self, context: Context, hosts: HostsFeature, recorder: Recorder) -> None:
        self._context = context
        self._recorder = recorder
        self._hosts = hosts
        self._listed_version = ""
        self._listed_hosts: Sequence[HostRecord] = ()
        self._next_flush = 0.0

    def serve(self, peers: Peers) -> None:
        """Register the handlers."""
        peers.serve(messages.HOSTS, self._host_page)
        peers.serve(messages.MINUTE, self._minute)
        peers.serve(messages.DEPLOYMENTS, self._deployments)
        peers.serve(messages.SERIES, self._series)
        peers.serve(messages.REQUESTS, self._requests)
        peers.serve(messages.REQUESTS_IN_PERIOD, self._requests)

    async def _host_page(self, query: messages.HostsQuery) -> messages.HostPage:
        period = int(time.monotonic()) // _HOSTS_MAX_AGE_SECONDS
        version = f"{self._context.started_at}/{period}/{self._hosts.monitor.changes}"
        # Later pages come from the same list as the first, even if hosts change in between.
        is_one_page = len(self._listed_hosts) <= query.limit
        if query.offset:
            version = self._listed_version
        elif query.limit and (is_one_page or version != self._listed_version):
            self._listed_version = version
            self._listed_hosts = self._hosts.known.all()
        hosts = self._listed_hosts
        name = self._context.heartbeat.name
        page = hosts[query.offset : query.offset + query.limit]
        rows = [HostRow.of(host, name, self._hosts.dialed) for host in page]
        return messages.HostPage.model_construct(
            hosts_version=version, total=len(hosts), hosts=rows
        )

    async def _minute(self, query: messages.MinuteQuery) -> messages.Traffic:
        cluster = self._context.settings.cluster
        names = None if query.names is None else frozenset(query.names)
        tallies: defaultdict[tuple[str, str], Tally] = defaultdict(Tally)
        parts = self._recorder.full_minute(time.time())
        for table, (minute, share) in product(query.tables, parts):
            keys: Sequence[SeriesKey] | None = query.keys
            if keys is None:
                keys = [
                    key
                    for key in minute.series(table)
                    if all(key) and (query.tenants is None or key[0] in query.tenants)
                ]
            rows = ((key, row) for key in keys for row in minute.rows(table, key).items())
            for key, (name, tally) in rows:
                if names is None or name in names:
                    tallies[(cluster, name) if name else key].add(tally.scaled(share))
        return messages.Traffic.model_construct(rows=_busiest(tallies))

    async def _deployments(self, query: messages.DeploymentsQuery) -> messages.Deployments:
        rows = []
        for name in query.names:
            minute = self._recorder.minute.rows(TallyTable.DEPLOYMENTS, query.key).get(
                name, Tally()
            )
            hour = self._recorder.deployment_hour(query.key, name, time.time())
            if hour.requests:
                rows.append((name, minute.pack(), hour.pack()))
        return messages.Deployments.model_construct(rows=rows)

    async def _series(self, query: messages.SeriesQuery) -> messages.Series:
        recorder = self._recorder
        idle = Tally().pack()
        running = ((step, idle) for step, _ in recorder.records(HANDLED, query.tier))
        if query.part is None:
            history = recorder.history
            keys = query.keys
            records = chain.from_iterable(recorder.records(key, query.tier) for key in keys)
        else:
            history = recorder.parts
            keys = tuple(part_key(key, query.part) for key in query.keys)
            records = chain.from_iterable(history.records(key, tier=0) for key in keys)
        steps: dict[int, list[int]] = {}
        for step, packed in chain(running, records):
            if step < query.first:
                continue
            previous = steps.get(step, idle)
            if previous is idle:
                steps[step] = packed
            else:
                steps[step] = Tally.sum(map(Tally.unpack, (previous, packed))).pack()
        start = query.first * TIERS[query.tier].seconds
        partial = any(history.complete_since(key) > start for key in keys)
        return messages.Series.model_construct(steps=list(steps.items()), partial=partial)

    async def _requests(self, query: messages.RequestsQuery) -> messages.Requests:
        if time.monotonic() >= self._next_flush:
            self._next_flush = time.monotonic() + _FLUSH_SECONDS
            # A stuck worker must not make this gateway miss the caller's deadline.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_FLUSH_SECONDS):
                    await self._context.monitor.flush()
        period = None
        if isinstance(query, messages.RequestsInPeriodQuery):
            offset = time.time() - time.monotonic()
            period = query.since - offset, query.until - offset
        found = self._context.monitor.requests.find(
            query.limit,
            now=time.monotonic(),
            failed=query.failed,
            request_id=query.request_id,
            app_id=query.app_id,
            host_id=query.host_id,
            status=query.status,
            reason=query.reason,
            text=query.match,
            tenants=query.tenants,
            period=period,
        )
        requests, routes = [], {}
        for request in found:
            # Other causes may name the platform's authentication service.
            is_denied = request.status in _DENIED or request.kind == Reason.TOO_MANY_GUESSES
            may_see_cause = query.tenants is None or is_denied
            shown = request if may_see_cause else request._replace(cause="")
            requests.append(_describe(shown, self._context.heartbeat.name))
            if request.route:
                routes[requests[-1].record_id] = request.route, request.upstream
        return messages.Requests(requests=requests, routes=routes)


def _record_id(request: FinishedRequest, gateway: str) -> str:
    """Derive an ID from the monotonic times, because the wall-clock time varies between calls."""
    identity = gateway, request.started, request.seconds, request.request_id, request.client
    return hashlib.sha256(repr(identity).encode()).hexdigest()[:16]


def _describe(request: FinishedRequest, gateway: str) -> models.ReportedRequest:
    message = MESSAGES[request.kind]
    if request.kind == OK and not request.cluster:
        message = "The gateway answered this request itself, for example with a redirect."
    if request.status in _DENIED and request.kind != APP_REFUSED:
        message = f"The gateway refused this request. {message}"
    if request.cause:
        message += f" Cause: {request.cause.removesuffix('.')}."
    started = request.started + time.time() - time.monotonic()
    if request.kind == Reason.TOO_MANY_GUESSES:
        end = rfc3339(started + request.seconds + request.retry_after)
        message += f" The lockout ends at {end}, even if the password is changed."
    return models.ReportedRequest(
        request_id=request.request_id,
        record_id=_record_id(request, gateway),
        time=rfc3339(started),
        duration_seconds=round(request.seconds, 3),
        client_ip=request.client,
        caller=request.caller or None,
        sampled=request.sampled,
        method=request.method,
        hostname=request.hostname,
        path=request.path,
        status=request.status,
        reason=request.kind,
        message=message,
        app_id=request.app_id or None,
        host_id=request.host_id or None,
        cluster=request.cluster or None,
        from_cluster=request.sender or None,
        attempts=request.attempts,
        gateway=gateway,
    )


def _busiest(
    tallies: Mapping[tuple[str, str], Tally],
) -> list[tuple[tuple[str, str], list[int]]]:
    """Return up to `MAX_RANKED` rows with traffic, preferring rows with failures."""
    rows = [row for row in tallies.items() if row[1].requests]
    if len(rows) > MAX_RANKED:
        rows.sort(key=lambda row: (not row[1].failed, -row[1].requests))
    return [(key, tally.pack()) for key, tally in rows[:MAX_RANKED]]
