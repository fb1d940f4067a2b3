"""The counters behind the rate limit filter, and the choice among them.

Redis's replies are scripted here. The integration tests use a real server.
"""

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.counter import (
    API_CHARGED_WINDOW,
    APP,
    GATEWAY_WINDOW,
    UNKNOWN,
    Charge,
    CounterOutcome,
    LocalCounter,
    WindowKind,
    monotonic_us,
)
from smartgw.proxy.limits.deferred import MAX_EXACT_LIMIT, DeferredCounter
from smartgw.proxy.limits.redis_connection import RedisBreaker
from smartgw.proxy.limits.redis_counter import RedisCounter
from smartgw.proxy.limits.selector import CounterSelector
from smartgw.proxy.limits.shared_table import LOCKED, SharedTable, initialize
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table_counter import TableCounter
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.telemetry.counters import Counters

SPAN = Span.of(3_600)
ADMITTED, REJECTED, PENDING = (
    CounterOutcome.ADMITTED,
    CounterOutcome.REJECTED,
    CounterOutcome.PENDING,
)


def new_charge(kind: WindowKind = APP, limit: int = 2, units: int = 1) -> Charge:
    charge = Charge(kind, "", "192.0.2.1", limit)
    charge.units = units
    charge.exchange = Mock(stopped=False)
    return charge


class Process:
    """One process's counters, with a Redis that replies when the test says so."""

    def __init__(self, *, has_several_workers: bool = False) -> None:
        self.counters = Counters()
        self.outcomes: asyncio.Queue[CounterOutcome] = asyncio.Queue()
        self.on_error = Mock()
        self.store = Mock(prefix="", now=7, breaker=RedisBreaker(3_600))
        self.store.breaker.close(0.0)
        self.selector = CounterSelector(
            LocalCounter(SPAN, 1_000),
            self.counters,
            lambda _, outcome: self.outcomes.put_nowait(outcome),
            self.on_error,
            has_several_workers=has_several_workers,
        )
        self.selector.use_redis(self.store)

    def choice(self, kind: WindowKind = APP, limit: int = MAX_EXACT_LIMIT + 1) -> type:
        return type(self.selector.select(new_charge(kind, limit), monotonic_us()))

    def charge(self, charge: Charge) -> CounterOutcome:
        now = monotonic_us()
        return self.selector.select(charge, now).charge(charge, now)

    def reply(self, wait: int, results: Sequence[int]) -> None:
        _, callback, context, _ = self.store.submit.call_args.args
        callback(context, wait, results)

    def ask_redis(self, charge: Charge, wait: int, results: Sequence[int]) -> CounterOutcome:
        assert self.charge(charge) is PENDING
        self.reply(wait, results)
        return self.outcomes.get_nowait()


@pytest.fixture
def table() -> Iterator[SharedTable]:
    with tempfile.TemporaryFile() as file:
        initialize(file.fileno(), os.urandom(8))
        with closing(SharedTable(file.fileno(), SPAN)) as table:
            yield table


@pytest.fixture
async def worker(table: SharedTable) -> AsyncIterator[Process]:
    process = Process(has_several_workers=True)
    process.selector.share(table, reports_callers=False)
    process.selector.set_alone(True)
    yield process
    process.on_error.assert_not_called()


def lock_once(table: Any) -> None:
    charge = table.charge

    def locked(*_: object) -> tuple[int, int, int]:
        table.charge = charge
        return LOCKED, 0, 0

    table.charge = locked


# ---- this process's memory ----


def test_local_counter_reports_usage_and_wait() -> None:
    counter = LocalCounter(SPAN, 1_000)
    first, second, third = new_charge(), new_charge(), new_charge()
    assert counter.charge(first, SECOND) is ADMITTED
    assert (first.used, first.reset, first.charged_at) == (1, SPAN.length, SECOND)
    assert counter.charge(second, SECOND) is ADMITTED
    assert counter.charge(third, 2 * SECOND) is REJECTED
    assert (third.used, third.wait, third.charged_at) == (2, SPAN.length - SECOND, 0)
    assert counter.peek(third, SECOND + SPAN.length) == (0, 0)


def test_a_precheck_needs_room_but_uses_none() -> None:
    counter, now = LocalCounter(SPAN, 1_000), monotonic_us()
    precheck, charge = new_charge(API_CHARGED_WINDOW, 1, 0), new_charge(GATEWAY_WINDOW, 1)
    assert counter.charge(precheck, now) is ADMITTED
    assert counter.charge(charge, now) is ADMITTED
    assert counter.charge(precheck, now) is REJECTED
    counter.refund(charge, charge.charged_at)
    assert counter.charge(precheck, monotonic_us()) is ADMITTED


# ---- Redis ----


def test_local_counts_decide_while_redis_is_unavailable() -> None:
    process, admitted, failed = Process(), new_charge(), new_charge()
    assert process.ask_redis(admitted, 0, (1, SECOND)) is ADMITTED
    assert (admitted.used, admitted.reset, admitted.charged_at) == (1, SECOND, 7)
    assert process.ask_redis(failed, CHECK_FAILED, ()) is ADMITTED
    assert (failed.used, failed.charged_at) == (2, 0)
    process.store.submit.return_value = False
    assert process.charge(new_charge()) is REJECTED
    assert process.counters.rate_limit_local_fallbacks == 2


@pytest.mark.parametrize(("kind", "outcome"), [(APP, REJECTED), (GATEWAY_WINDOW, PENDING)])
def test_a_full_window_is_cached_unless_it_has_refunds(
    kind: WindowKind, outcome: CounterOutcome
) -> None:
    process = Process()
    assert process.ask_redis(new_charge(kind), SPAN.length, (2, SPAN.length)) is REJECTED
    assert process.charge(new_charge(kind)) is outcome
    assert process.charge(new_charge(kind, limit=3)) is PENDING


def test_an_error_in_a_reply_fails_only_its_request() -> None:
    process, charge = Process(), new_charge()
    process.charge(charge)
    process.reply(0, ())
    assert process.on_error.call_args.args[0] is charge.exchange


async def test_a_lease_admits_requests_without_waiting_for_redis() -> None:
    process, charge = Process(), new_charge(limit=1_000)
    process.selector.set_has_siblings(True)
    assert process.ask_redis(new_charge(limit=1_000), 0, (5, SECOND)) is ADMITTED
    process.store.after_pending.call_args.args[0]()
    (_, _, all_shares, _), on_lease = process.store.lease.call_args.args
    on_lease(0, all_shares, b"")
    assert process.charge(charge) is ADMITTED
    assert (charge.used, process.counters.rate_limit_deferred_requests) == (2, 1)
    process.store.on_failure()
    assert process.charge(new_charge(limit=1_000)) is PENDING


# ---- the shared table ----


async def test_a_locked_window_is_charged_later(worker: Process, table: SharedTable) -> None:
    charge = new_charge()
    lock_once(table)
    assert worker.charge(charge) is PENDING
    assert await worker.outcomes.get() is ADMITTED
    assert charge.used == 1
    worker.store.submit.assert_not_called()


async def test_both_counters_must_admit_during_a_switch(worker: Process) -> None:
    assert worker.charge(new_charge()) is ADMITTED
    worker.selector.set_alone(False)
    charge = new_charge()
    assert worker.ask_redis(charge, 0, (1, SECOND)) is ADMITTED
    assert charge.used == 2
    assert worker.charge(new_charge()) is REJECTED
    charge = new_charge(limit=9)
    assert worker.ask_redis(charge, 0, (8, SECOND)) is ADMITTED
    assert charge.used == 8
    assert worker.ask_redis(new_charge(limit=9), SECOND, (9, SECOND)) is REJECTED


# ---- the choice ----


async def test_choice_without_workers() -> None:
    process = Process()
    assert process.choice() is RedisCounter
    process.selector.set_has_siblings(True)
    assert process.choice() is DeferredCounter
    assert process.choice(limit=MAX_EXACT_LIMIT) is RedisCounter
    assert process.choice(UNKNOWN) is process.choice(GATEWAY_WINDOW) is RedisCounter
    process.selector.set_alone(True)
    assert process.choice() is process.choice(GATEWAY_WINDOW) is LocalCounter


async def test_choice_with_workers(worker: Process) -> None:
    worker.selector.set_has_siblings(True)
    assert worker.choice() is worker.choice(UNKNOWN) is TableCounter
    assert worker.choice(GATEWAY_WINDOW) is RedisCounter


async def test_local_counts_still_apply_after_another_gateway_joins() -> None:
    process = Process()
    process.selector.set_alone(True)
    assert process.charge(new_charge(limit=1)) is ADMITTED
    process.selector.set_alone(False)
    assert process.charge(new_charge(limit=1)) is REJECTED
