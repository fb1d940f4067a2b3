"""Drives one process's shared counters against a real Redis server."""

import contextlib
from collections.abc import AsyncIterator, Sequence

from smartgw.proxy.limits.redis_discovery import RedisAddress, RedisTarget
from smartgw.proxy.limits.shared_counters import Check, SharedCounters
from smartgw.telemetry.counters import Counters
from tests.support.processes.servers import WAIT_TIMEOUT, Valkey
from tests.support.services.relays import Relay
from tests.support.state.state_stores import until

MINUTE = 60_000_000
Verdict = tuple[int, Sequence[int]]


class CountersClient:
    """One process's shared counters and the verdicts they have returned."""

    def __init__(self, endpoints: RedisTarget, timeout: float) -> None:
        self.counters = Counters()
        self.shared = SharedCounters(endpoints, "c1", timeout, 60.0, self.counters)
        self.verdicts: list[Verdict] = []

    @property
    def up(self) -> bool:
        return self.shared.breaker.closed

    def check(self, key: str, limit: int = 600, units: int = 1) -> Check:
        return f"{self.shared.prefix}{key}", limit, MINUTE, units, 0

    def submit(self, key: str, limit: int = 600, units: int = 1) -> bool:
        def on_result(context: object, wait: int, results: Sequence[int]) -> None:
            self.verdicts.append((wait, results))

        return self.shared.submit([self.check(key, limit, units)], on_result, None)

    async def take_verdicts(self, count: int) -> list[Verdict]:
        """Wait for `count` verdicts, then return and clear them."""
        await until(lambda: len(self.verdicts) >= count)
        taken, self.verdicts = self.verdicts, []
        return taken


@contextlib.asynccontextmanager
async def counters_client(
    endpoints: RedisTarget, *, up: bool = True, timeout: float = WAIT_TIMEOUT
) -> AsyncIterator[CountersClient]:
    client = CountersClient(endpoints, timeout)
    client.shared.start()
    try:
        if up:
            await until(lambda: client.up)
        yield client
    finally:
        await client.shared.stop()


def direct_endpoints(server: Valkey, **options: object) -> RedisTarget:
    return RedisTarget("standalone", (RedisAddress("127.0.0.1", server.port),), **options)  # type: ignore[arg-type]


def relayed_endpoints(relay: Relay) -> RedisTarget:
    return RedisTarget("standalone", (RedisAddress("127.0.0.1", relay.port),))
