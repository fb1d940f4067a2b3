"""Answers queries about this gateway's share of the installation."""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from smartgw.base.readiness import Phase
from smartgw.control.context import Context
from smartgw.control.health.api import GatewayState, WrongRequestSeen, request_json
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.insights import messages, slices
from smartgw.features.insights.history import ENTERED, HANDLED, TIERS, SeriesKey
from smartgw.features.insights.inventory import HostRow
from smartgw.features.insights.messages import MAX_RANKED
from smartgw.features.insights.peers import Peers
from smartgw.features.insights.recorder import Step
from smartgw.features.insights.service import TrafficRecording
from smartgw.features.insights.tally import Tally
from smartgw_hosts.registry.records import HostRecord
from smartgw_hosts.tunnel.inventory import split_host_id

_HOSTS_MAX_AGE_SECONDS = 60
"""Hosts are listed again at least this often, because clock skew is shown without a change."""


class LocalAnswers:
    """The handlers of all queries in `messages`."""

    def __init__(self, context: Context, recording: TrafficRecording) -> None:
        self._context = context
        self._recording = recording
        self._hosts = context.feature(HostsFeature)
        self._listed_version = ""
        self._listed_hosts: Sequence[HostRecord] = ()

    def serve(self, peers: Peers) -> None:
        """Register the handlers."""
        peers.serve(messages.STATUS, self._status)
        peers.serve(messages.HOSTS, self._host_page)
        peers.serve(messages.APP_TRAFFIC, self._app_traffic)
        peers.serve(messages.HOST_TRAFFIC, self._host_traffic)
        peers.serve(messages.SERIES, self._series)
        peers.serve(messages.REQUESTS, self._requests)

    async def _status(self, query: messages.StatusQuery) -> messages.Status:
        context = self._context
        state: GatewayState = "ready"
        if context.drain.phase is not Phase.SERVING:
            state = "drained"
        elif not context.readiness.check().ready:
            state = "not_ready"
        steps = self._minute()
        return messages.Status(
            state=state,
            hosts_version=self._hosts_version(),
            entered=_sum_series(steps, ENTERED).pack(),
            handled=_sum_series(steps, HANDLED).pack(),
            forwards=dict(context.monitor.traffic.forwards()),
        )

    # ---- hosts ----

    def _hosts_version(self) -> str:
        period = int(time.monotonic()) // _HOSTS_MAX_AGE_SECONDS
        return f"{self._context.started_at}/{period}/{self._hosts.monitor.changes}"

    async def _host_page(self, query: messages.HostsQuery) -> messages.HostPage:
        # Later pages come from the same list as the first, even if hosts change in between.
        if not query.offset and self._listed_version != self._hosts_version():
            self._listed_version = self._hosts_version()
            self._listed_hosts = self._hosts.known.all()
        version = self._listed_version
        hosts = self._listed_hosts
        offset = time.time() - time.monotonic()
        page = hosts[query.offset : query.offset + query.limit]
        rows = [self._host_row(host, offset) async for host in slices.sliced(page)]
        await asyncio.sleep(0)
        return messages.HostPage.model_construct(
            hosts_version=version, total=len(hosts), hosts=rows
        )

    def _host_row(self, host: HostRecord, offset: float) -> HostRow:
        is_tunneled = split_host_id(host.host_id)[0] in self._hosts.dialed
        return HostRow(
            host_id=host.host_id,
            state=str(host.state),
            reason=host.reason,
            since=round(host.since + offset, 1),
            address=None if is_tunneled else host.address,
            version=host.version,
            verified=host.verified_at is not None,
            apps=host.apps,
        )

    # ---- traffic ----

    def _minute(self) -> list[Step]:
        return self._recording.recorder.minute(time.time())

    async def _app_traffic(self, query: messages.AppTrafficQuery) -> messages.Traffic:
        steps = self._minute()
        keys: Iterable[SeriesKey] | None = query.keys
        if keys is None:
            keys = await slices.select(
                set().union(*(step.series for step in steps)),
                lambda key: all(key) and _includes(query.tenants, key),
            )
        tallies: dict[SeriesKey, Tally] = {}
        errors: Counter[str] = Counter()
        async for key in slices.sliced(keys):
            tallies[key] = _sum_series(steps, key)
            for step in steps:
                if key in step.errors:
                    errors.update(step.errors[key])
        return messages.Traffic.model_construct(rows=await _busiest(tallies), errors=dict(errors))

    async def _host_traffic(self, query: messages.HostTrafficQuery) -> messages.Traffic:
        steps = self._minute()
        cluster = self._context.settings.cluster
        host_ids: Iterable[str] | None = query.host_ids
        if host_ids is None:
            host_ids = set().union(*(step.hosts for step in steps))
        tallies: defaultdict[tuple[str, str], Tally] = defaultdict(Tally)
        apps_by_host = (
            (host_id, key, tally)
            for host_id in host_ids
            for step in steps
            for key, tally in list(step.hosts.get(host_id, {}).items())
        )
        async for host_id, key, tally in slices.sliced(apps_by_host):
            if _includes(query.tenants, key) and query.app_id in ("", key[1]):
                tallies[cluster, host_id].add(tally)
        return messages.Traffic.model_construct(rows=await _busiest(tallies))

    async def _series(self, query: messages.SeriesQuery) -> messages.Series:
        recorder = self._recording.recorder
        idle = Tally().pack()
        running = ((step, idle) for step, _ in recorder.records(HANDLED, query.tier))
        records = chain.from_iterable(recorder.records(key, query.tier) for key in query.keys)
        steps: dict[int, list[int]] = {}
        async for step, packed in slices.sliced(chain(running, records)):
            if step < query.first:
                continue
            previous = steps.get(step, idle)
            if previous is idle:
                steps[step] = packed
            else:
                steps[step] = Tally.sum(map(Tally.unpack, (previous, packed))).pack()
        start = query.first * TIERS[query.tier].seconds
        partial = any(recorder.history.complete_since(key) > start for key in query.keys)
        return messages.Series.model_construct(steps=list(steps.items()), partial=partial)

    async def _requests(self, query: messages.RequestsQuery) -> messages.Requests:
        found = self._context.monitor.requests.find(
            query.limit, request_id=query.request_id, app_id=query.app_id, tenants=query.tenants
        )
        offset = time.time() - time.monotonic()
        requests = []
        async for request in slices.sliced(found):
            # The cause may name the platform's authentication service.
            shown = request if query.tenants is None else request._replace(cause="")
            requests.append(WrongRequestSeen(**request_json(shown, offset)))
        return messages.Requests(requests=requests)


def _includes(tenants: messages.Tenants, key: SeriesKey) -> bool:
    return tenants is None or key[0] in tenants


def _sum_series(steps: Iterable[Step], key: SeriesKey) -> Tally:
    return Tally.sum(step.series[key] for step in steps if key in step.series)


async def _busiest(
    tallies: Mapping[tuple[str, str], Tally],
) -> list[tuple[tuple[str, str], list[int]]]:
    """Return up to `MAX_RANKED` rows with traffic, preferring rows with failures."""
    rows = await slices.select(tallies.items(), lambda row: row[1].requests)
    if len(rows) > MAX_RANKED:
        rows = await slices.sort(rows, key=lambda row: (not row[1].failed, -row[1].requests))
    return [(key, tally.pack()) async for key, tally in slices.sliced(rows[:MAX_RANKED])]
