"""A machine whose disk is full says so, and recovers once there is space."""

from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from tests.support.disks import Disk, can_create_disks
from tests.support.gateway import wait_until
from tests.support.installation import InstalledMachine


@pytest.mark.slow
@pytest.mark.expected_traceback("No space left on device")
def test_a_full_disk_is_named_as_the_cause(tmp_path: Path) -> None:
    if not can_create_disks():
        pytest.skip("needs root and loop devices")
    with Disk(tmp_path / "disk", size=400 << 20) as disk, InstalledMachine(disk.path) as machine:
        machine.init()
        numbers = count()

        def problems() -> dict[str, str]:
            listed = machine.api.get("/api/v3/problems")["problems"]
            return {item["id"]: item["message"] for item in listed if not item["resolved_at"]}

        def write_error() -> str:
            response = machine.api.request("PUT", f"/api/v3/apps/app-{next(numbers)}", {})
            return str(response.body) if response.status >= 300 else ""

        filler = disk.path / "filler"
        for size in (1 << 20, 1 << 10):
            with suppress(OSError), filler.open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(size))
            disk.sync()
        wait_until(lambda: "disk is full" in write_error())
        wait_until(lambda: f"{machine.directory.data} is full" in problems().get("disk_full", ""))
        assert "state_down" not in problems()

        filler.unlink()
        wait_until(lambda: not {"disk_full", "state_down"} & problems().keys())
        wait_until(lambda: not write_error())
