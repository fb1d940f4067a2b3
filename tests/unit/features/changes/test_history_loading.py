"""Listing changes while the history from before the gateway's start is loading."""

import asyncio
from unittest.mock import AsyncMock, Mock

from smartgw.control.health.changes import ReportedChange
from smartgw.features.changes import stored_history
from smartgw.features.changes.history import ChangeLog
from smartgw.state.interface import StateUnavailable

CHANGE = ReportedChange(
    gateway="gw-1",
    cluster="east",
    time=1.0,
    request_id="r1",
    author="anna",
    action="app.create",
    subject="shop",
    summary="Created app shop",
    generation=7,
)


async def test_a_failed_load_is_retried_without_delaying_later_requests(monkeypatch):
    released = asyncio.Event()
    attempts = AsyncMock(side_effect=[StateUnavailable("down"), None])

    async def earlier_changes(store, log, started):
        await attempts()
        await released.wait()
        return [CHANGE]

    clock = Mock(return_value=1.0)
    monkeypatch.setattr(stored_history, "earlier_changes", earlier_changes)
    monkeypatch.setattr(stored_history, "time", Mock(monotonic=clock))
    monkeypatch.setattr(stored_history, "KeyValue", Mock(return_value=AsyncMock()))
    monkeypatch.setattr(stored_history, "_LOAD_TIMEOUT", 3600.0)
    history = stored_history.StoredHistory(ChangeLog(), Mock(age=0), Mock(bucket="smartgw"))
    await history.load()
    assert not history.is_complete
    clock.return_value = 10.0
    first = asyncio.create_task(history.load())
    await asyncio.sleep(0)
    clock.return_value = 4000.0
    await asyncio.wait_for(history.load(), 10)
    released.set()
    await first
    assert history.is_complete
    assert history.log.for_request("r1") == [CHANGE]
