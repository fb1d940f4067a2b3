"""An idle supervisor runs few rounds, and misses no change."""

import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor import pace


@pytest.mark.parametrize(("machines", "resync_ticks"), [(1, 15), (3, 5)])
@pytest.mark.parametrize(
    "change",
    [
        MachineDirectory.wake_supervisor,
        lambda directory: directory.deliver(directory.left),
        lambda directory: directory.deliver(directory.upgrade_request),
        lambda directory: MembershipOverrides(directory).mark_removed(Mock(id="gw-2", joined_at=1)),
    ],
)
async def test_rounds_are_rare_until_something_changes(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    machines: int,
    resync_ticks: int,
    change: Callable[[MachineDirectory], None],
) -> None:
    tick = AsyncMock()
    monkeypatch.setattr(pace, "next_tick", tick)
    monkeypatch.setattr(pace, "ROUND_SECONDS", 0)
    directory = MachineDirectory(tmp_path)
    directory.create()
    for path in (directory.root, directory.managed, directory.run):
        os.utime(path, (0, 0))
    rounds = pace.Pace(directory)

    async def idle_ticks() -> int:
        tick.reset_mock()
        await rounds.wait_for_round(Mock(machines=[Mock()] * machines))
        return tick.await_count

    settling = [0] * pace.AWAKE_ROUNDS + [resync_ticks] * 2
    assert [await idle_ticks() for _ in settling] == settling
    tick.side_effect = lambda _: change(directory)
    assert await idle_ticks() == 1
    tick.side_effect = None
    assert [await idle_ticks() for _ in settling] == settling
