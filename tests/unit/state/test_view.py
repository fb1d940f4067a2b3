"""Tests when changes in the bucket are applied."""

import asyncio

from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import register
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.kinds import encode, key_of
from smartgw.state.view import BATCH_DELAY, StateCache
from tests.support.clocks.fast_clock import FastClock


def test_awaited_write_is_applied_immediately() -> None:
    """Changes are batched briefly unless their writer is waiting."""
    clock = FastClock()
    app = register(app_id="shop")
    entry = KeyValueEntry(key_of(app), encode(app), 1, 0.0)

    async def write(*, awaited: bool) -> float:
        cache = StateCache(lambda *_: None, lambda: None, lambda: False)
        started = clock.now
        if awaited:
            clock.call_soon(lambda: cache.add_entry(entry, from_sync=False))
            await cache.wait_until_applied(1, 60.0)
        else:
            cache.add_entry(entry, from_sync=False)
            while get_app(cache.state, "shop") is None:  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(BATCH_DELAY / 10)
        return clock.now - started

    assert clock.run_until_complete(write(awaited=True)) < BATCH_DELAY / 2
    assert clock.run_until_complete(write(awaited=False)) >= BATCH_DELAY
    clock.close()
