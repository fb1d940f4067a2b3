"""The processes of one gateway count requests in shared memory."""

import asyncio
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from itertools import count, islice
from typing import cast
from unittest.mock import Mock

import pytest

from smartgw.base.clock import SECOND
from smartgw.control.handover import IncomingHandover
from smartgw.control.limit_table import open_limit_table
from smartgw.proxy.limits.shared_table import (
    BUCKETS,
    LOCKED,
    SPILLED,
    WAYS,
    Key,
    SharedTable,
    initialize,
)
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.window import Window
from smartgw.settings.gateway import Settings
from tests.support.cases.models import SETTINGS, Client
from tests.support.in_process.proxy import ADMITTED, InProcessProxy
from tests.support.limits.shared_counters import counters_client, direct_endpoints
from tests.support.processes.servers import Valkey

REDIS = {"servers": ["valkey://127.0.0.1:1"]}
SPAN = Span.of(3_600)
KEY = ("app", "shop", "192.0.2.1")
LIMITED = "rate_limited"
REPEATED_CHARGES = f"""
import sys
import tempfile
from smartgw.proxy.limits.shared_table import LOCKED, SharedTable
from smartgw.proxy.limits.span import Span
table = SharedTable(int(sys.argv[1]), Span.of(3600))
print(flush=True)
sys.stdin.read()
admitted = 0
while (wait := table.charge({KEY}, 1, 20_000)[0]) in (0, LOCKED):
    admitted += not wait
print(admitted)
"""
HOLD_LOCKS = """
import fcntl, sys
fcntl.lockf(int(sys.argv[1]), fcntl.LOCK_EX)
print(flush=True)
sys.stdin.read()
"""


class Clock:
    def __init__(self) -> None:
        self.now = SECOND

    def __call__(self) -> int:
        return self.now * 1000


@pytest.fixture
def descriptor() -> Iterator[int]:
    with tempfile.TemporaryFile() as file:
        initialize(file.fileno(), bytes(8))
        yield file.fileno()


@contextmanager
def other_process(script: str, descriptor: int) -> Iterator[subprocess.Popen[bytes]]:
    """Run a script until it has printed a line, and kill it on exit."""
    with subprocess.Popen(
        [sys.executable, "-c", script, str(descriptor)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        pass_fds=[descriptor],
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def keys_in_bucket(table: SharedTable, bucket: int, number: int) -> list[Key]:
    keys = (("app", "shop", f"caller-{n}") for n in count())
    return list(islice((key for key in keys if table.bucket_of(key) == bucket), number))


@pytest.mark.parametrize("limits", [(0, 1, 5), (3, 50), (10**9,)])
def test_results_match_the_window_of_a_single_process(
    descriptor: int, limits: tuple[int, ...]
) -> None:
    """Times are multiples of `step`, because `Window` rounds to that precision."""
    rng = random.Random(1)
    clock = Clock()
    clock.now = SPAN.cell
    window = Window()
    pauses = [0, 1, 100, 249, 250, 251, 400] * 300 + [30_000, 59_999, 60_000]
    with closing(SharedTable(descriptor, SPAN, clock)) as table:
        for _ in range(5_000):
            clock.now += rng.choice(pauses) * SPAN.step
            limit = rng.choice(limits)
            wait = window.charge(clock.now, 1, limit, SPAN)
            reset = window.reset(clock.now, limit, SPAN)
            assert table.peek(KEY, 1, limit)[0] == wait
            assert table.charge(KEY, 1, limit) == (wait, window.used, reset)
            assert table.charge(KEY, 0, limit) == (0, window.used, reset)


def test_two_processes_admit_exactly_the_limit(descriptor: int) -> None:
    with (
        other_process(REPEATED_CHARGES, descriptor) as first,
        other_process(REPEATED_CHARGES, descriptor) as second,
    ):
        for process in (first, second):
            assert process.stdin is not None
            process.stdin.close()
        outputs = [process.stdout.read() for process in (first, second) if process.stdout]
    assert sum(map(int, outputs)) == 20_000


def test_a_key_without_room_stays_in_redis_until_its_window_is_empty(descriptor: int) -> None:
    clock = Clock()
    with closing(SharedTable(descriptor, SPAN, clock)) as table:
        *residents, late = keys_in_bucket(table, BUCKETS - 1, WAYS + 1)
        assert [table.charge(key, 1, 1)[0] for key in residents] == [0] * WAYS
        assert table.count_callers() == WAYS
        clock.now += SPAN.length - 1
        assert table.charge(late, 1, 1)[0] == SPILLED
        assert [table.charge(key, 1, 1)[0] for key in residents] == [1] * WAYS
        clock.now += SPAN.length
        assert table.count_callers() == 0
        assert table.peek(late, 1, 1)[0] == table.charge(late, 1, 1)[0] == SPILLED
        clock.now += 2 * SPAN.length
        assert table.charge(late, 1, 1) == (0, 1, SPAN.length)
        assert table.charge(residents[0], 1, 1) == (0, 1, SPAN.length)


def test_both_counts_apply_for_one_window_after_a_change(descriptor: int) -> None:
    clock = Clock()
    with closing(SharedTable(descriptor, SPAN, clock)) as table:

        def state() -> tuple[bool, bool]:
            return table.is_active(clock.now), table.is_switching(clock.now)

        assert state() == (False, False)
        table.set_alone(True)
        assert state() == (True, False)
        for is_alone in (False, True):
            table.set_alone(is_alone)
            clock.now += SPAN.length
            table.set_alone(is_alone)
            assert state() == (True, True)
            clock.now += SPAN.cell
            assert state() == (is_alone, False)


async def test_redis_applies_for_a_full_window_after_a_slow_takeover(descriptor: int) -> None:
    """The previous process counts in Redis until the incoming, however long the startup takes."""
    clock = Clock()
    gateway = InProcessProxy(processes={"workers": 2}, redis=REDIS)
    limits = gateway.proxy.limits
    with closing(SharedTable(descriptor, SPAN, clock)) as table:
        limits.selector.share(table, reports_callers=False)
        limits.selector.set_alone(False)
        limits.selector.set_alone(True)
        clock.now += 2 * SPAN.length
        limits.selector.accept_handover()
        assert table.is_switching(clock.now + SPAN.length)
    clock.now += 2 * SPAN.length
    with closing(SharedTable(descriptor, SPAN, clock)) as inherited:
        limits.selector.share(inherited, reports_callers=False)
        limits.selector.accept_handover()
        assert not inherited.is_switching(clock.now)


def test_each_window_length_has_its_own_counts(descriptor: int) -> None:
    with closing(SharedTable(descriptor, SPAN, Clock())) as table:
        table.charge(KEY, 2, 5)
        table.set_span(Span.of(7))
        assert table.charge(KEY, 1, 5)[1] == 1
        table.set_span(SPAN)
        assert table.charge(KEY, 1, 5)[1] == 3


def test_only_a_compatible_table_is_inherited() -> None:
    def open_table(previous: int | None, cluster: str) -> int:
        changes = {"processes": {"workers": 2}, "redis": REDIS, "cluster": cluster}
        incoming = cast("IncomingHandover", Mock(limit_table=previous))
        descriptor = open_limit_table(Settings.model_validate(SETTINGS | changes), incoming)
        assert descriptor is not None
        return descriptor

    first = open_table(None, "east")
    same = open_table(first, "east")
    other = open_table(first, "west")
    assert os.path.sameopenfile(first, same)
    assert not os.path.sameopenfile(first, other)
    for descriptor in (first, same, other):
        os.close(descriptor)


@asynccontextmanager
async def worker(descriptor: int, valkey: Valkey | None = None) -> AsyncIterator[InProcessProxy]:
    """Run a proxy that shares the table, and whose app `shop` has a limit of 3."""
    rate_limits = {"requests": 3, "window": 3_600}
    gateway = InProcessProxy(processes={"workers": 2}, redis=REDIS, rate_limits=rate_limits)
    gateway.put_app("shop")
    limits = gateway.proxy.limits
    with closing(SharedTable(descriptor, SPAN)) as table:
        limits.selector.share(table, reports_callers=False)
        if valkey is None:
            yield gateway
            return
        async with counters_client(direct_endpoints(valkey)) as client:
            client.shared._timeout = 60.0
            limits.selector.use_redis(client.shared)
            yield gateway


async def outcomes(gateway: InProcessProxy, number: int) -> list[str]:
    """Send concurrent requests from the caller of `KEY`."""
    exchanges = [gateway.exchange("shop") for _ in range(number)]
    for exchange in exchanges:
        gateway.proxy.accept(exchange)
    async with asyncio.timeout(60):
        for exchange in exchanges:
            client = cast("Client", exchange.downstream)
            while exchange not in gateway.host.received and not client.status:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
    return sorted([await gateway.outcome(exchange) for exchange in exchanges])


@pytest.mark.parametrize("is_alone", [True, False])
async def test_earlier_requests_count_after_a_change(descriptor: int, is_alone: bool) -> None:
    with Valkey() as valkey:
        async with worker(descriptor, valkey) as first, worker(descriptor, valkey) as second:
            first.proxy.limits.selector.set_alone(is_alone)
            assert await outcomes(first, 2) == [ADMITTED] * 2
            first.proxy.limits.selector.set_alone(not is_alone)
            assert await outcomes(second, 3) == [ADMITTED, LIMITED, LIMITED]
            assert await outcomes(first, 1) == [LIMITED]


async def test_workers_share_the_limit_of_a_caller_without_room(descriptor: int) -> None:
    with Valkey() as valkey, closing(SharedTable(descriptor, SPAN)) as table:
        table.set_alone(True)
        for key in keys_in_bucket(table, table.bucket_of(KEY), WAYS):
            table.charge(key, 1, 1)
        async with worker(descriptor, valkey) as first, worker(descriptor, valkey) as second:
            assert await outcomes(first, 2) == [ADMITTED] * 2
            assert await outcomes(second, 2) == [ADMITTED, LIMITED]
        assert table.peek(KEY, 1, 3)[0] == SPILLED


async def test_waiting_requests_continue_when_the_lock_holder_is_killed(descriptor: int) -> None:
    async with worker(descriptor) as gateway:
        gateway.proxy.limits.selector.set_alone(True)
        assert await outcomes(gateway, 1) == [ADMITTED]
        with other_process(HOLD_LOCKS, descriptor):
            waiting = asyncio.create_task(outcomes(gateway, 3))
            await asyncio.sleep(0)
            assert len(gateway.host.received) == 1
        assert await waiting == [ADMITTED, ADMITTED, LIMITED]
        assert gateway.proxy.counters.rate_limit_local_fallbacks == 0


async def test_a_frozen_lock_holder_delays_requests_only_once(descriptor: int) -> None:
    async with worker(descriptor) as gateway:
        gateway.proxy.limits.selector.set_alone(True)
        with other_process(HOLD_LOCKS, descriptor), closing(SharedTable(descriptor, SPAN)) as table:
            assert table.charge(KEY, 1, 3)[0] == LOCKED
            assert await outcomes(gateway, 1) == [ADMITTED]
            gateway.proxy.accept(gateway.exchange("shop"))
            assert len(gateway.host.received) == 2
        assert await outcomes(gateway, 1) == [ADMITTED]
        assert gateway.proxy.counters.rate_limit_local_fallbacks == 2
