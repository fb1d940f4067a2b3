"""Drives one process's shared counters against a real Redis server."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence

from smartgw.base.telemetry.counters import Counters
from smartgw.proxy.limits.redis_discovery import RedisAddress, RedisTarget
from smartgw.proxy.limits.shared_counters import Check, SharedCounters
from tests.support.relays import Relay
from tests.support.servers import PATIENCE, Valkey
from tests.support.state_stores import until

MINUTE = 60_000_000
Verdict = tuple[int, Sequence[int]]


class Asker:
    """One process's shared counters and the verdicts they have returned."""

    def __init__(self, places: RedisTarget, budget: float) -> None:
        self.counters = Counters()
        self.shared = SharedCounters(places, "c1", budget, 60.0, self.counters)
        self.verdicts: list[Verdict] = []

    @property
    def up(self) -> bool:
        return self.shared.breaker.closed

    def check(self, key: str, limit: int = 600, units: int = 1) -> Check:
        return f"{self.shared.prefix}{key}", limit, MINUTE, units, 0

    def ask(self, key: str, limit: int = 600, units: int = 1) -> bool:
        def then(context: object, wait: int, results: Sequence[int]) -> None:
            self.verdicts.append((wait, results))

        return self.shared.submit([self.check(key, limit, units)], then, None)

    async def answers(self, count: int) -> list[Verdict]:
        """Wait for `count` verdicts, then return and clear them."""
        await until(lambda: len(self.verdicts) >= count)
        taken, self.verdicts = self.verdicts, []
        return taken


@contextlib.asynccontextmanager
async def asking(
    places: RedisTarget, *, up: bool = True, budget: float = PATIENCE
) -> AsyncIterator[Asker]:
    asker = Asker(places, budget)
    asker.shared.start()
    try:
        if up:
            await until(lambda: asker.up)
        yield asker
    finally:
        await asker.shared.stop()


def at(server: Valkey, **options: object) -> RedisTarget:
    return RedisTarget("standalone", (RedisAddress("127.0.0.1", server.port),), **options)  # type: ignore[arg-type]


def through(relay: Relay) -> RedisTarget:
    return RedisTarget("standalone", (RedisAddress("127.0.0.1", relay.port),))
