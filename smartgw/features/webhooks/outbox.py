"""Turns observations into the events of one webhook, and retries each until it is delivered."""

import asyncio
import heapq
import itertools
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from smartgw.base.os import memory
from smartgw.control.api.models import rfc3339
from smartgw.control.event_source import EventSource, Observation
from smartgw.features.webhooks.queue import SUMMARY, Entry, Event, Failure, Queue, WebhookDelivery

RETENTION_SECONDS: Final = 3 * 86_400
MAX_RETRY_SECONDS: Final = 300
MAX_FINAL_ENTRIES: Final = 10_000
"""The limit on subjects that are gone but have undelivered events. Quotas limit all others."""
CONCURRENT_EVENTS: Final = 4
_CONCURRENT_WRITES: Final = 8
SUBJECTS_PER_FREEZE: Final = 500
"""After how many more subjects a growing table is excluded from garbage collection."""

type Send = Callable[[Event], Awaitable[Failure | None]]
"""Makes one attempt to deliver an event, and returns why it failed, or None."""
type _Key = tuple[str, str]
"""The name of a source, and a subject."""


class Outbox:
    """A webhook's queue and retry schedule. Times are Unix seconds.

    Call one method at a time. After an error from `Queue`, start over with a new instance.

    Args:
        wants: Returns whether the webhook subscribes to an event type.
    """

    def __init__(self, queue: Queue, wants: Callable[[str], bool], send: Send) -> None:
        self.summary = WebhookDelivery()
        self._stored_summary: WebhookDelivery | None = None
        self._queue = queue
        self._wants = wants
        self._send = send
        self._entries: dict[_Key, Entry] = {}
        self._final_entries = 0
        self._schedule: list[tuple[float, int, _Key]] = []
        """A heap with the time and rank of the next attempt for each entry that has events."""
        self._ranks = itertools.count()
        """Restarts in each `reconcile`, so that a single change overtakes a mass of changes."""
        self._retry_delays: dict[_Key, int] = {}
        self._is_accepting = False
        self._paused_until = 0.0
        self._stores = 0

    async def load(self) -> None:
        self.summary = await self._queue.summary()
        self._update_summary(pending=0)
        for entry in await self._queue.entries():
            self._remember(entry)
        await self.store_summary()

    async def store_summary(self) -> None:
        if self.summary != self._stored_summary:
            await self._queue.put(SUMMARY, self.summary)
            self._stored_summary = self.summary

    async def reconcile(
        self, source: EventSource, observed: Mapping[str, Observation], now: float
    ) -> None:
        """Queue an event for each subject whose state differs from the last reported one."""
        self._ranks = itertools.count()
        changed = list(filter(partial(self._is_news, source), observed.values()))
        for start in range(0, len(changed), _CONCURRENT_WRITES):
            batch = changed[start : start + _CONCURRENT_WRITES]
            await asyncio.gather(*(self._report(source, seen, now) for seen in batch))
        for key in [k for k in self._entries if k[0] == source.name and k[1] not in observed]:
            entry = self._entries[key]
            if not entry.is_final and now >= entry.remember_until and source.is_over(entry.subject):
                final = Observation(
                    subject=entry.subject,
                    state=source.final_state,
                    audience=(),
                    identity=entry.identity,
                )
                await self._report(source, final, now)

    def _is_news(self, source: EventSource, seen: Observation) -> bool:
        old = self._entries.get((source.name, seen.subject))
        reported = old and (old.state, old.reason, old.identity)
        return seen.state is not None and reported != (seen.state, seen.reason, seen.identity)

    async def _report(self, source: EventSource, seen: Observation, now: float) -> None:
        assert seen.state is not None
        old = self._entries.get((source.name, seen.subject))
        has_changed = old is None or (old.state, old.reason) != (seen.state, seen.reason)
        events = () if old is None else old.events
        if source.is_urgent and has_changed and events:
            assert old is not None
            events = ()  # they are outdated, and their retries would delay the new one
            self._unschedule((source.name, seen.subject))
            self._remember(old.model_copy(update={"events": events}))
        types = (source.type_of(state) for state in (seen.state, seen.broader_state) if state)
        event_type = next(filter(self._wants, types), None)
        if has_changed and event_type is not None:
            data = {**seen.details(), **seen.identity}
            event_id = f"msg_{secrets.token_hex(16)}"
            events = (*events, Event(id=event_id, type=event_type, time=now, data=data))
        is_final = seen.state == source.final_state
        is_full = is_final and self._final_entries >= MAX_FINAL_ENTRIES
        entry = Entry(
            source=source.name,
            subject=seen.subject,
            state=seen.state,
            reason=seen.reason,
            identity=seen.identity,
            remember_until=seen.remember_until,
            is_final=is_final,
            events=() if is_full else events,
        ).trimmed()
        await self._store(entry)
        self._update_summary(dropped=self.summary.dropped + len(events) - len(entry.events))
        if is_full:
            self._unschedule((source.name, seen.subject))

    async def deliver(self, now: float) -> bool:
        """Attempt a few events that are due. Return whether to continue without a pause."""
        if now < self._paused_until:
            return False
        limit = CONCURRENT_EVENTS if self._is_accepting else 1
        keys: list[_Key] = []
        while self._schedule and self._schedule[0][0] <= now and len(keys) < limit:
            keys.append(heapq.heappop(self._schedule)[-1])
        failures = await asyncio.gather(*(self._send(self._entries[key].events[0]) for key in keys))
        await asyncio.gather(
            *map(partial(self._record_attempt, now=now), keys, failures, strict=True)
        )
        if keys and not self._retry_delays:
            self._update_summary(failing_since=None, error=None)
        self._is_accepting = None in failures
        return self._is_accepting

    async def _record_attempt(self, key: _Key, failure: Failure | None, now: float) -> None:
        entry = self._entries[key]
        if failure is not None and failure.pause:
            self._paused_until = max(self._paused_until, now + failure.pause)
        if failure is None:
            self._update_summary(last_success_at=rfc3339(now))
        elif now - entry.events[0].time > RETENTION_SECONDS:
            self._update_summary(dropped=self.summary.dropped + 1)
        else:
            since = self.summary.failing_since or rfc3339(now)
            self._update_summary(failing_since=since, error=failure.error)
            delay = self._retry_delays.get(key, 1)
            self._retry_delays[key] = min(2 * delay, MAX_RETRY_SECONDS)
            heapq.heappush(self._schedule, (now + delay, 0, key))
            return
        self._retry_delays.pop(key, None)
        await self._store(entry.without_oldest())
        if len(entry.events) > 1:
            heapq.heappush(self._schedule, (now, 0, key))

    async def _store(self, entry: Entry) -> None:
        if entry.is_final and not entry.events:
            await self._queue.delete(entry.name)
        else:
            await self._queue.put(entry.name, entry)
        self._remember(entry)

    def _remember(self, entry: Entry) -> None:
        key = entry.source, entry.subject
        queued_before = 0
        if (old := self._entries.pop(key, None)) is not None:
            queued_before = len(old.events)
            self._final_entries -= old.is_final
        if entry.events or not entry.is_final:
            self._entries[key] = entry
            self._final_entries += entry.is_final
        if entry.events and not queued_before:
            heapq.heappush(self._schedule, (0.0, next(self._ranks), key))  # ahead of all retries
        self._update_summary(pending=self.summary.pending + len(entry.events) - queued_before)
        self._stores += 1
        if self._stores % SUBJECTS_PER_FREEZE == 0 and len(self._entries) >= SUBJECTS_PER_FREEZE:
            memory.freeze_growth()

    def _unschedule(self, key: _Key) -> None:
        self._retry_delays.pop(key, None)
        self._schedule = [item for item in self._schedule if item[-1] != key]
        heapq.heapify(self._schedule)

    def _update_summary(self, **fields: Any) -> None:
        self.summary = self.summary.model_copy(update=fields)
