"""Tests with a fake clock that nothing expires early, late, twice or after removal."""

import asyncio
import heapq
import itertools
from collections.abc import Callable
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.transport.exchange import Exchange
from smartgw.transport.timeouts import NEVER, DeadlineChecker, TimedDownstream, Timeouts

EARLY = 0.001
"""How many seconds early an event loop timer may fire."""


class Clock:
    """The subset of an event loop that sweeps use, with manually advanced time."""

    def __init__(self, late: Callable[[], float] = lambda: 0.0) -> None:
        self.now = 1000.0
        self.timers = 0
        self._late = late
        self._queue: list[tuple[float, int, list[object]]] = []
        self._numbers = itertools.count()

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: object, *arguments: object) -> Clock.Handle:
        entry: list[object] = [callback, arguments]
        heapq.heappush(self._queue, (when, next(self._numbers), entry))
        self.timers += 1
        return Clock.Handle(entry)

    def call_later(self, delay: float, callback: object, *arguments: object) -> Clock.Handle:
        return self.call_at(self.now + delay, callback, *arguments)

    class Handle:
        """A timer that can be cancelled."""

        def __init__(self, entry: list[object]) -> None:
            self._entry = entry

        def cancel(self) -> None:
            self._entry.clear()

    def run(self, seconds: float) -> None:
        """Advance time and fire due timers, each delayed by `late()`."""
        until = self.now + seconds
        while self._queue and self._queue[0][0] <= until:
            when, _, entry = heapq.heappop(self._queue)
            self.now = max(self.now, when) + self._late()
            if entry:
                callback, arguments = entry
                cast("Callable[..., None]", callback)(*cast("tuple[object, ...]", arguments))
        self.now = max(self.now, until)


class Item:
    """Records when it expires, then sets its next deadline."""

    def __init__(self, clock: Clock, deadline: float, next_deadline: float = NEVER) -> None:
        self.clock = clock
        self.deadline = deadline
        self.next_deadline = next_deadline
        self.expired: list[float] = []

    def expire(self, now: float) -> None:
        assert now == self.clock.now
        self.expired.append(now)
        self.deadline = now + self.next_deadline


def start_sweeps(clock: Clock, shortest: float = 5.0) -> DeadlineChecker:
    """Return a running deadline sweeper."""
    deadlines = DeadlineChecker(cast("asyncio.AbstractEventLoop", clock), shortest)
    deadlines.start()
    return deadlines


@given(
    st.lists(st.floats(0.5, 20.0), min_size=1, max_size=30), st.floats(0.5, 5.0), st.floats(0, 2)
)
def test_each_item_expires_on_time(delays: list[float], shortest: float, before: float) -> None:
    """Deadlines are as precise as the loop, whenever they were set."""
    clock = Clock()
    deadlines = start_sweeps(clock, shortest)
    clock.run(before)
    items = [Item(clock, clock.now + max(delay, shortest)) for delay in delays]
    expected = [item.deadline for item in items]
    for item in items:
        deadlines.add(item)
    assert len(deadlines) == len(items)
    clock.run(30)
    for item, when in zip(items, expected, strict=True):
        assert item.expired == [pytest.approx(when, abs=EARLY)]


def test_a_moved_deadline() -> None:
    """Assigning a new deadline cancels the old one."""
    clock = Clock()
    deadlines = start_sweeps(clock, 1.0)
    item = Item(clock, clock.now + 1.0)
    deadlines.add(item)
    for _ in range(40):
        clock.run(0.5)
        item.deadline = clock.now + 1.0
    assert item.expired == []
    clock.run(5)
    assert len(item.expired) == 1


def test_an_expired_item_may_expire_again() -> None:
    """An item that sets a new deadline on expiry expires once per deadline."""
    clock = Clock()
    deadlines = start_sweeps(clock, 2.0)
    item = Item(clock, clock.now + 3.0, next_deadline=2.0)
    started = clock.now
    deadlines.add(item)
    clock.run(12)
    assert item.expired == pytest.approx([started + when for when in (3, 5, 7, 9, 11)], abs=EARLY)


def test_discarded() -> None:
    """A discarded item never expires, even with a pending timer, and is released."""
    clock = Clock()
    deadlines = start_sweeps(clock, 1.0)
    early, late = Item(clock, clock.now + 1.0), Item(clock, clock.now + 1.0)
    for item in (early, late):
        deadlines.add(item)
    deadlines.discard(early)
    clock.run(0.9)
    deadlines.discard(late)
    deadlines.discard(late)
    clock.run(5)
    assert early.expired == late.expired == []
    assert len(deadlines) == 0


def test_stopped() -> None:
    """Nothing expires after stopping, even with a pending timer."""
    clock = Clock()
    deadlines = start_sweeps(clock, 1.0)
    item = Item(clock, clock.now + 1.0)
    deadlines.add(item)
    clock.run(0.9)
    deadlines.stop()
    deadlines.stop()
    clock.run(5)
    assert item.expired == []


def test_never() -> None:
    """An item without a deadline never expires and needs no timer."""
    clock = Clock()
    deadlines = start_sweeps(clock)
    items = [Item(clock, NEVER) for _ in range(1000)]
    for item in items:
        deadlines.add(item)
    before = clock.timers
    clock.run(100)
    # Ten slots, each checked about once a second.
    assert clock.timers - before <= 1001
    assert not any(item.expired for item in items)


def test_many_items_need_few_timers() -> None:
    """10,000 connections with moving deadlines need only the sweep timers."""
    clock = Clock()
    deadlines = start_sweeps(clock, 10.0)
    items = [Item(clock, clock.now + 75.0) for _ in range(10_000)]
    for item in items:
        deadlines.add(item)
    before = clock.timers
    for _ in range(10):
        clock.run(5)
        for item in items:
            item.deadline = clock.now + 75.0
    assert clock.timers - before < 600
    assert not any(item.expired for item in items)


@given(st.lists(st.floats(0, 0.03), min_size=1, max_size=50), st.floats(1.0, 4.0))
def test_on_a_busy_loop(lateness: list[float], delay: float) -> None:
    """A lagging loop delays deadlines by no more than its lag and loses none."""
    clock = Clock(itertools.cycle(lateness).__next__)
    deadlines = start_sweeps(clock, 1.0)
    item = Item(clock, clock.now + delay)
    expected = item.deadline
    deadlines.add(item)
    clock.run(10)
    assert len(item.expired) == 1
    assert expected - EARLY <= item.expired[0] <= expected + 0.5


def test_after_a_stall() -> None:
    """Deadlines that passed during a stall fire at the next sweep."""
    clock = Clock()
    deadlines = start_sweeps(clock, 1.0)
    item = Item(clock, clock.now + 6.0)
    deadlines.add(item)
    clock.run(1)
    clock.now += 12
    clock.run(1)
    assert len(item.expired) == 1


def test_traffic_in_either_direction_keeps_an_exchange_alive() -> None:
    """Request data counts as progress during a response, as gRPC streams need."""
    clock, unused = Clock(), Mock()
    stubs = dict.fromkeys(TimedDownstream.__abstractmethods__, unused)
    timing = SimpleNamespace(loop=clock, timeouts=Timeouts(TimeoutsConfig(response_body_idle=60.0)))
    client = type("Client", (TimedDownstream,), stubs)(unused, unused, timing)
    exchange = client.exchange = Mock(spec=Exchange, status=200, idle_timeout=0, is_answered=False)
    client.await_progress(written=True)
    clock.run(50)
    client.await_body(exchange)
    assert client.deadline == clock.now + 60


def test_a_slow_app_may_fall_behind_an_answered_upload_more_than_once() -> None:
    clock, handler = Clock(), Mock()
    stubs = dict.fromkeys(TimedDownstream.__abstractmethods__, Mock(return_value=0))
    timing = SimpleNamespace(loop=clock, timeouts=Timeouts(TimeoutsConfig()))
    client = type("Client", (TimedDownstream,), stubs)(Mock(), handler, timing)
    exchange = client.exchange = Mock(status=202, ended=False, is_answered=True)
    exchange.upstream.unsent.return_value = 500_000
    client.await_upload(exchange)
    client.expire(client.deadline)
    client.await_body(exchange)  # the app has caught up, and the client has refilled the buffers
    client.expire(client.deadline)
    handler.run.assert_not_called()
    client.expire(client.deadline)
    handler.run.assert_called_once_with(exchange, handler.end_upload)


def test_a_tiny_timeout_does_not_cause_a_busy_loop() -> None:
    clock = Clock()
    item = Item(clock, clock.now + 0.0001)
    start_sweeps(clock, 0.0001).add(item)
    clock.run(0.1)
    assert len(item.expired) == 1
    assert clock.timers < 100


def test_sweeps_pause_without_items_and_are_rare_with_few() -> None:
    clock = Clock()
    deadlines = start_sweeps(clock)
    clock.run(100)
    assert clock.timers == 1
    item = Item(clock, clock.now + 50)
    deadlines.add(item)
    clock.run(100)
    assert len(item.expired) == 1
    assert clock.timers < 110


@given(st.floats(0, 2))
def test_a_burst_after_a_quiet_period_expires_on_time(quiet: float) -> None:
    """No deadline is missed when the timeouts shrink and the sweeps change their pace."""
    clock = Clock()
    deadlines = start_sweeps(clock)
    deadlines.add(Item(clock, NEVER))
    clock.run(quiet)
    deadlines.configure(0.2)
    clock.run(quiet / 10)
    due = clock.now + 0.2
    items = [Item(clock, due) for _ in range(300)]
    for item in items:
        deadlines.add(item)
    clock.run(1)
    assert {tuple(item.expired) for item in items} == {(due,)}
