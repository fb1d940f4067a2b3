"""The disk with which tests simulate power cuts and stalls."""

import fcntl
import os
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.machines.disk_guard import start_guard
from tests.support.machines.disks import Disk, can_create_disks


# Any program on this computer that calls sync(2) would save the unsynced write, so CI omits this.
@pytest.mark.slow
@pytest.mark.needs("mkfs.ext4")
def test_power_cut_keeps_only_synced_writes(tmp_path: Path) -> None:
    if not can_create_disks():
        pytest.skip("requires root and loop devices")
    with Disk(tmp_path / "disk") as disk:
        for cuts in (1, 2):
            with (disk.path / "log").open("ab", buffering=0) as log:
                log.write(b"synced ")
                os.fsync(log.fileno())
                log.write(b"unsynced ")
                disk.cut_power()
            assert (disk.path / "log").read_bytes() == b"synced " * cuts


def test_a_fault_never_reaches_another_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "ioctl", lambda *_: pytest.fail("the ioctl was sent"))
    with pytest.raises(RuntimeError, match="is not mounted"):
        Disk(tmp_path).cut_power()
    with (
        socket.socket(socket.AF_UNIX) as guard,
        pytest.raises(RuntimeError, match="is not mounted"),
        Disk(tmp_path).stalled(guard),
    ):
        pass


@pytest.mark.needs("mkfs.ext4")
def test_a_stall_ends_when_its_test_dies(tmp_path: Path) -> None:
    if not can_create_disks():
        pytest.skip("requires root and loop devices")
    with (
        Disk(tmp_path / "disk", size=16 << 20) as disk,
        start_guard() as guard,
        disk.stalled(guard),
    ):
        writer = subprocess.Popen(["touch", disk.path / "file"])
        with pytest.raises(subprocess.TimeoutExpired):
            writer.wait(timeout=0.3)
        guard.close()
        assert writer.wait(timeout=30) == 0
