"""Listing changes while the history from before the gateway's start is loading."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.features.changes.api import history
from smartgw.state.interface import StateUnavailable


async def test_a_failed_load_is_retried_without_delaying_later_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    released = asyncio.Event()
    attempts = AsyncMock(side_effect=[StateUnavailable("down"), None])

    async def last_changes(store: object) -> list[object]:
        await attempts()
        await released.wait()
        return []

    clock = Mock(return_value=1.0)
    monkeypatch.setattr(history, "last_changes", last_changes)
    monkeypatch.setattr(history, "time", Mock(monotonic=clock))
    monkeypatch.setattr(history, "_HISTORY_LOAD_TIMEOUT", 3600.0)
    context = Mock(store=Mock(age=0))
    api = history.ChangesApi(context)
    await api._wait_for_history()
    clock.return_value = 4000.0
    await asyncio.wait_for(api._wait_for_history(), 10)
    released.set()
    await asyncio.sleep(0)
    context.changes.backfill.assert_called_once_with([])
