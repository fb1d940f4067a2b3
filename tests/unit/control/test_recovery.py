"""When a full process is replaced."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.control.recovery import FILE_NAME, MemoryRecovery
from smartgw.control.workers.data_plane import DataPlane
from smartgw.transport.downstream.fullness import FullCause, Fullness

NOW = 1_800_000_000.0


def plane_with(process: int, cause: FullCause, seconds: float) -> Mock:
    plane = Mock(spec=DataPlane)
    plane.full_processes.return_value = {process: Fullness(cause, seconds, 330 << 20, 352 << 20)}
    return plane


@pytest.mark.parametrize(
    ("cause", "seconds", "is_ready", "is_replaced"),
    [
        (FullCause.UNKNOWN, 2, True, False),
        (FullCause.UNKNOWN, 11, False, False),
        (FullCause.UNKNOWN, 12, False, True),
        (FullCause.CONFIGURATION, 599, False, False),
        (FullCause.CONFIGURATION, 600, False, True),
        (FullCause.CONNECTIONS, 599, True, False),
        (FullCause.CONNECTIONS, 600, True, True),
    ],
)
async def test_the_cause_decides_about_readiness_and_replacement(
    cause: FullCause, seconds: float, is_ready: bool, is_replaced: bool
) -> None:
    end_probation = Mock()
    recovery = MemoryRecovery(None, end_probation)
    plane = plane_with(2, cause, seconds)
    await recovery.check(plane, NOW)
    assert (not recovery.missing()) == is_ready
    assert plane.replace_worker.called == is_replaced
    assert end_probation.called == is_replaced


@pytest.mark.parametrize(
    ("cause", "waits"),
    [(FullCause.UNKNOWN, [12, 12, 12]), (FullCause.CONFIGURATION, [600, 1_200, 2_400])],
)
async def test_each_restart_that_cannot_help_doubles_the_next_wait(
    tmp_path: Path, cause: FullCause, waits: list[int]
) -> None:
    for wait in waits:
        recovery = MemoryRecovery(tmp_path, Mock())
        for seconds in (wait - 1, wait):
            plane = plane_with(1, cause, seconds)
            await recovery.check(plane, NOW)
            assert plane.replace_worker.called == (seconds == wait)
    (finding,) = MemoryRecovery(tmp_path, Mock()).findings(NOW + 3_599)
    assert finding.facts["times"] == "3 times"
    assert not list(MemoryRecovery(tmp_path, Mock()).findings(NOW + 3_600))


async def test_a_damaged_or_unwritable_file_prevents_no_replacement(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_bytes(b'[{"time": "\xff')
    for folder in (tmp_path, tmp_path / "missing"):
        recovery = MemoryRecovery(folder, Mock())
        plane = plane_with(1, FullCause.UNKNOWN, 12)
        await recovery.check(plane, NOW)
        plane.replace_worker.assert_called_once_with(1)
