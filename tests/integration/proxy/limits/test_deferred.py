"""The bounds of deferred counting, with several processes and a real Valkey."""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from random import Random
from unittest.mock import Mock

import pytest

from smartgw.proxy.limits.counter import LocalCounter
from smartgw.proxy.limits.deferred import DeferredCounter
from smartgw.proxy.limits.redis_counter import RedisCounter
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.window import Window
from tests.support.limits.shared_counters import (
    CountersClient,
    Verdict,
    counters_client,
    direct_endpoints,
)
from tests.support.processes.servers import Valkey
from tests.support.state.state_stores import until

LIMIT = 1_000
TOLERANCE = 20


class Clock:
    """The time of all requests. It stands still, so that a slow computer cannot expire a lease."""

    def __init__(self) -> None:
        self.now = time.monotonic_ns() // 1000


class Process:
    """A gateway process that decides requests as the rate limit filter does."""

    def __init__(self, client: CountersClient, clock: Clock) -> None:
        self.client = client
        local = LocalCounter(Span.of(60), 1_000)
        exact = RedisCounter(client.shared, local, client.counters, Mock(), Mock())
        self.counter = DeferredCounter(exact, client.counters)
        self._clock = clock
        self._windows: dict[str, Window] = defaultdict(Window)

    def defer(self, caller: str, units: int = 1) -> bool:
        key, window = ("app", "shop", caller), self._windows[caller]
        return self.counter.admit(key, "", LIMIT, window, units, self._clock.now) is not None

    async def request(self, caller: str) -> bool:
        return self.defer(caller) or (await self.ask(caller, 1))[0] == 0

    async def ask(self, caller: str, units: int) -> Verdict:
        verdict: asyncio.Future[Verdict] = asyncio.Future()

        def on_reply(context: object, wait: int, results: Sequence[int]) -> None:
            self.counter.observe(("app", "shop", caller), LIMIT, results, self._clock.now)
            verdict.set_result((wait, results))

        check = self.client.check(f"app shop {caller}", LIMIT, units)
        assert self.client.shared.submit([check], on_reply, None)
        return await verdict

    async def usage(self, caller: str) -> int:
        return (await self.ask(caller, 0))[1][0]


async def lease(*processes: Process) -> None:
    await until(lambda: sum(process.defer("probe", 0) for process in processes) == len(processes))


@pytest.fixture
def valkey() -> Iterator[Valkey]:
    with Valkey() as server:
        yield server


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def processes(valkey: Valkey, clock: Clock) -> AsyncIterator[list[Process]]:
    async with contextlib.AsyncExitStack() as stack:
        processes = []
        for _ in range(6):
            client = await stack.enter_async_context(counters_client(direct_endpoints(valkey)))
            processes.append(Process(client, clock))
            stack.push_async_callback(processes[-1].counter.stop)
        yield processes


async def test_bursts_stay_within_the_tolerance(processes: list[Process]) -> None:
    random = Random(1)
    for count in (1, 3, 6, 2):
        busy = random.sample(processes, count)
        await lease(*busy)
        admitted = 0
        for _ in range(12):
            burst = [random.choice(busy).request(f"caller-{count}") for _ in range(110)]
            results = await asyncio.gather(*burst)
            admitted += sum(results)
            assert all(results) or admitted >= LIMIT
        assert LIMIT <= admitted <= LIMIT + TOLERANCE


async def test_processes_that_know_nothing_share_one_tolerance(processes: list[Process]) -> None:
    first, *others = processes
    await lease(*others)
    await first.ask("caller", LIMIT)
    extra = sum(process.defer("caller") for process in others for _ in range(100))
    assert extra <= TOLERANCE


async def test_a_new_lease_gives_an_exhausted_caller_nothing(processes: list[Process]) -> None:
    first, second = processes[:2]
    await first.ask("caller", LIMIT)
    await lease(second)
    assert not await second.request("caller")


@pytest.mark.extended
async def test_thousands_of_callers_never_wait(processes: list[Process]) -> None:
    trio = processes[:3]
    await lease(*trio)
    callers = [f"10.0.{number // 256}.{number % 256}" for number in range(3_000)]
    assert all(process.defer(caller) for caller in callers for process in trio)
    for process in trio:
        await process.counter.stop()
        assert process.client.counters.redis_round_trips < 100
    assert set(await asyncio.gather(*map(processes[-1].usage, callers))) == {3}


async def test_a_single_request_is_reported_by_the_timer(processes: list[Process]) -> None:
    first, second = processes[:2]
    await lease(first)
    assert first.defer("caller")
    async with asyncio.timeout(20):
        while await second.usage("caller") != 1:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_frozen_valkey_stops_deferring(processes: list[Process], valkey: Valkey) -> None:
    await lease(*processes)
    valkey.freeze()
    try:
        admitted = 0
        for _ in range(30):
            admitted += sum(process.defer("caller") for process in processes)
            await asyncio.sleep(0.01)
    finally:
        valkey.thaw()
    assert 0 < admitted <= TOLERANCE


async def test_deferring_resumes_after_a_restart(processes: list[Process], valkey: Valkey) -> None:
    process = processes[0]
    await lease(process)
    valkey.kill()
    assert process.defer("caller")
    await until(lambda: process.client.counters.rate_limit_local_fallbacks == 1)
    assert not process.defer("caller")
    valkey.start()
    await lease(process)


async def test_foreign_data_is_replaced(processes: list[Process], valkey: Valkey) -> None:
    process = processes[0]
    period = int(time.time() // 60)
    for name in ("leases", f"heavy {period}", f"heavy {period + 1}"):
        assert valkey.request("LPUSH", f'"{process.client.shared.prefix}{name}"', "x")[0] == ":"
    await lease(process)
    assert (await process.ask("caller", LIMIT))[0] == 0


async def test_reports_respect_the_key_quota(processes: list[Process], clock: Clock) -> None:
    process = processes[0]
    process.client.shared._tenant_keys = 5
    await lease(process)
    for number in range(20):
        key = ("app", "shop", str(number))
        assert process.counter.admit(key, "acme", LIMIT, Window(), 1, clock.now)
    await process.counter.stop()
    assert process.client.counters.rate_limit_local_fallbacks == 15


async def test_an_expired_lease_admits_nothing(processes: list[Process], clock: Clock) -> None:
    await lease(processes[0])
    clock.now = time.monotonic_ns() // 1000 + 1_000_000
    assert not processes[0].defer("caller")
