"""Listing changes while the history from before the gateway's start is loading."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.features.changes import history
from smartgw.state.interface import StateUnavailable


async def test_a_failed_load_is_retried_without_delaying_later_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    released = asyncio.Event()
    change = Mock(generation=7, request_id="r1", encode=bytes)
    change.seen_by.return_value = change
    attempts = AsyncMock(side_effect=[StateUnavailable("down"), None])

    async def last_changes(store: object) -> list[object]:
        await attempts()
        await released.wait()
        return [change]

    clock = Mock(return_value=1.0)
    monkeypatch.setattr(history, "last_changes", last_changes)
    monkeypatch.setattr(history, "time", Mock(monotonic=clock))
    monkeypatch.setattr(history, "_HISTORY_LOAD_TIMEOUT", 3600.0)
    store = Mock(age=0)
    log = history.ChangeLog()
    await log.load(store)
    clock.return_value = 4000.0
    await asyncio.wait_for(log.load(store), 10)
    released.set()
    await asyncio.sleep(0)
    assert log.for_request("r1") == [change]
