"""Collects the records of all gateways, and derives the outages that a caller may see."""

import asyncio
import contextlib
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakValueDictionary

from pydantic import ValidationError

from smartgw.control.api.operations import Reply
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.features.status.outages.availability import union, within
from smartgw.features.status.outages.derive import Derived, derive
from smartgw.features.status.outages.records import (
    MAX_PER_ANSWER,
    GatewayHistory,
    Interval,
    Outage,
    Requests,
    Selection,
    Span,
)
from smartgw.features.status.outages.service import OutageRecording
from smartgw.features.tenants.former import (
    FormerTenants,
    owned_since,
    read_former_tenants,
    stored_name,
)
from smartgw.state.interface import StateUnavailable

_MAX_CONCURRENT: Final = 8
"""Keeps one gateway from using up the others' `queries.MAX_RUNNING`."""
_FORMER_TENANTS_SECONDS: Final = 3.0
_RECORDS_QUERY: Final = gateway_query("gateway_outage_records", query=Selection)
_OUTAGES_QUERY: Final = gateway_query("gateway_outages", query=Selection)
"""The only query that version 0.2.0 sends and answers, which matters during an upgrade."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """The answer to a selection. Times are Unix seconds.

    Attributes:
        outages: Newest first.
        since, until: The part of the selected period about which everything is known.
        running: The parts of that in which any of the selected apps was past its setup.
        requests: The counts of the selected period, also outside of outages.
        apps: How many of them were, on average.
        is_truncated: Older records did not fit in the gateways' answers.
        missing: The gateways that did not answer.
    """

    outages: Sequence[Derived]
    since: float
    until: float
    running: Sequence[Span]
    requests: Requests
    apps: float
    recorded_since: float | None
    is_truncated: bool
    is_complete: bool
    missing: Collection[str]

    @property
    def has_records(self) -> bool:
        """Whether anything failed, apart from the gateways."""
        return any(self.requests) or any(item.outage.app_id for item in self.outages)


class OutageReader:
    """Queries the gateways, and answers their queries."""

    def __init__(self, context: Context, recording: OutageRecording) -> None:
        self._context = context
        self._recording = recording
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)
        self._turns = WeakValueDictionary[frozenset[str] | None, asyncio.Lock]()
        context.api.relay.register(_RECORDS_QUERY, self._answer_with_records)
        context.api.relay.register(_OUTAGES_QUERY, self._answer_with_outages)

    async def find(self, selection: Selection, caller: frozenset[str] | None, now: float) -> Found:
        """Query all gateways. A tenant's queries take turns, so that they delay nobody else's.

        Args:
            selection: Its `tenants` may be former ones, as `FormerTenants.owner` calls them.
            caller: The tenants of the caller's token, or None for the platform.
        """
        turn = self._turns.setdefault(caller, asyncio.Lock())
        async with contextlib.nullcontext() if caller is None else turn, self._slots:
            former, is_certain = await self._former_tenants(selection.tenants)
            histories = await self._query_all(_as_stored(selection, former))
        missing = self._gateways() - histories.keys()
        return await asyncio.to_thread(
            combine, histories, selection, former, now, missing=missing, is_certain=is_certain
        )

    async def _former_tenants(self, owners: Collection[str] | None) -> tuple[FormerTenants, bool]:
        """Also return whether the result is certain. Without NATS, it errs toward showing less."""
        with contextlib.suppress(StateUnavailable, TimeoutError):
            async with asyncio.timeout(_FORMER_TENANTS_SECONDS):
                return await read_former_tenants(self._context, owners), True
        names = map(stored_name, owners or ())
        changed = {name: owned_since(self._context.state, name) for name in names}
        deletions = {name: [at] for name, at in changed.items() if at}
        return FormerTenants(deletions), not deletions

    async def _query_all(self, selection: Selection) -> dict[str, GatewayHistory]:
        relay = self._context.api.relay
        bodies = await relay.query_all(_RECORDS_QUERY, {}, selection.model_dump())
        if refused := [name for name, body in bodies.items() if body is None]:
            values = selection.model_dump(exclude={"apps", "tenures"})  # unknown to 0.2.0
            bodies = await relay.query_all(_OUTAGES_QUERY, {}, values, among=refused) | {
                name: body for name, body in bodies.items() if body is not None
            }
        histories = {}
        for name, body in bodies.items():
            with contextlib.suppress(ValidationError):
                histories[name] = GatewayHistory.model_validate(body)
        if (own := await self._recording.find(selection)) is not None:
            histories[relay.own_name] = own
        return histories

    def _gateways(self) -> set[str]:
        """Return the gateways that have a history. Remote ones answer only their own API."""
        context = self._context
        reports = (item.report for item in context.heartbeat.presence())
        members = (
            report.name
            for report in reports
            if report.answers_queries and context.is_member(report.cluster, report.gateway)
        )
        return {context.heartbeat.name, *members, *context.machines()}

    async def _own_records(self, selection: Selection) -> GatewayHistory:
        if (history := await self._recording.find(selection)) is None:
            raise ApiError(503, "gateway_unavailable", "the history of outages is unavailable")
        return history

    async def _answer_with_records(self, call: ReadCall) -> Reply:
        return Reply((await self._own_records(call.query)).model_dump())

    async def _answer_with_outages(self, call: ReadCall) -> Reply:
        selection = call.query
        former, _ = await self._former_tenants(selection.tenants)
        history = await self._own_records(_as_stored(selection, former))
        return Reply(await asyncio.to_thread(as_outages, history, selection, time.time()))


def combine(
    histories: Mapping[str, GatewayHistory],
    selection: Selection,
    former: FormerTenants,
    now: float,
    *,
    missing: Collection[str] = (),
    is_certain: bool = True,
) -> Found:
    """Return what the answers of the gateways say together."""
    full = (item.outages for item in histories.values() if len(item.outages) >= MAX_PER_ANSWER)
    # Before the end of the shortest full answer, the outages would be incomplete.
    horizon = max(
        [
            *(outages[-1].start for outages in full),
            *(item.complete_since for item in histories.values()),
        ],
        default=0.0,
    )
    visible = {
        name: history.model_copy(
            update={
                "outages": _visible(history.outages, selection, former),
                "intervals": _visible(history.intervals, selection, former),
            }
        )
        for name, history in histories.items()
    }
    outages = [
        item
        for item in derive(visible, now, missing)
        if _overlaps(item.outage, max(selection.since, horizon), selection.until)
    ]
    began = min((item.recorded_since for item in histories.values()), default=None)
    spans = union(span for item in histories.values() for span in item.running) or [(0.0, now)]
    # An app can be suspended before it has ever worked.
    first = min([spans[0][0], *(item.outage.start for item in outages if item.outage.app_id)])
    spans[0] = first, spans[0][1]
    tenures = [former.tenure(owner) for owner in selection.tenants or ()] or [(0.0, now)]
    until = min(now, selection.until, max(end for _, end in tenures))
    since = max(
        selection.since,
        horizon,
        now if began is None else began,
        min(start for start, _ in tenures),
    )
    if running := within(spans, since, until):
        since, until = running[0][0], running[-1][1]
    uncounted = Requests(failed=sum(item.outage.failed for item in outages))
    return Found(
        outages=outages,
        since=min(since, until),
        until=until,
        running=running,
        requests=Requests.of([uncounted, *(item.requests for item in histories.values())]),
        apps=max((item.apps for item in histories.values()), default=0),
        recorded_since=began,
        is_truncated=horizon > selection.since,
        is_complete=is_certain and not missing,
        missing=missing,
    )


def as_outages(history: GatewayHistory, selection: Selection, now: float) -> dict[str, Any]:
    """Return one gateway's records in the form of version 0.2.0, as outages with their counts."""
    of_apps = [item for item in history.outages if item.app_id]
    outages = [
        item.outage._replace(failed=item.requests.failed + item.requests.abandoned)
        for item in derive({"": history.model_copy(update={"outages": of_apps})}, now)
        if _overlaps(item.outage, selection.since, selection.until)
    ]
    outages += (item for item in history.outages if not item.app_id)
    outages.sort(key=lambda outage: outage.start, reverse=True)
    return {"outages": outages[: selection.limit], "recorded_since": history.recorded_since}


def _as_stored(selection: Selection, former: FormerTenants) -> Selection:
    """Replace each tenant with the name and the times under which its records are stored."""
    if selection.tenants is None:
        return selection
    tenures = {
        stored_name(owner): former.tenure(owner)
        for owner in selection.tenants
        if owner in former.names or owner != stored_name(owner)
    }
    names = tuple(map(stored_name, selection.tenants))
    return selection.model_copy(update={"tenants": names, "tenures": tenures})


def _visible[T: (Outage, Interval)](
    records: Sequence[T], selection: Selection, former: FormerTenants
) -> list[T]:
    """Name each record's owner, and drop those of others, which version 0.2.0 does not do."""
    owned = (item._replace(tenant=former.owner(item.tenant, item.start)) for item in records)
    return [
        item
        for item in owned
        if not item.app_id
        or (
            (selection.tenants is None or item.tenant in selection.tenants)
            and (selection.apps is None or item.app_id in selection.apps)
        )
    ]


def _overlaps(outage: Outage, since: float, until: float) -> bool:
    return outage.start <= until and (outage.end is None or outage.end >= since)
