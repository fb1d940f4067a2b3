"""A gateway that starts holds writes until a quorum has confirmed their apps' owners."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.features.apps.moves.doubt import MoveWatcher
from smartgw.state.interface import StateUnavailable
from smartgw_hosts.tasks import Tasks


@pytest.mark.parametrize("has_quorum", [True, False])
async def test_a_replica_that_merely_answers_confirms_nothing(has_quorum: bool) -> None:
    asked = asyncio.Event()

    async def sync() -> None:
        asked.set()

    async def sync_with_quorum() -> None:
        asked.set()
        if not has_quorum:
            raise StateUnavailable("no quorum")

    store = Mock(sync=sync, sync_with_quorum=sync_with_quorum)
    watcher = MoveWatcher(Mock(store=store, data_plane=Mock(wait_applied=AsyncMock())))
    watcher.hold_writes()
    assert watcher.is_starting
    async with Tasks() as tasks:
        watcher.start(tasks)
        await asked.wait()
    assert watcher.is_starting != has_quorum
