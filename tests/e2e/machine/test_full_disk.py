"""A machine whose disk is full says so, and recovers once there is space."""

import http.client
import socket
import ssl
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.machines.disks import Disk, can_create_disks
from tests.support.machines.installation import DOMAIN, InstalledMachine, static_site


def fill(disk: Disk) -> Path:
    """Use up the free space, and return the file that holds it."""
    filler = disk.path / "filler"
    for size in (1 << 20, 1 << 10):
        with suppress(OSError), filler.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(size))
        disk.sync()
    return filler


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

        filler = fill(disk)
        wait_until(lambda: "disk is full" in write_error())
        wait_until(lambda: f"{machine.directory.data} is full" in problems().get("disk_full", ""))
        assert "changes_blocked" not in problems()
        fill(disk)
        code, _, error = machine.run("upgrade")
        assert code == 1
        assert f"{machine.directory.upgrade_request}: No space left on device; free up" in error

        filler.unlink()
        wait_until(lambda: not {"disk_full", "changes_blocked"} & problems().keys())
        wait_until(lambda: not write_error())


@pytest.mark.slow
@pytest.mark.expected_traceback("No space left on device")
@pytest.mark.parametrize("has_runtime_directory", [True, False])
def test_a_machine_starts_on_a_full_disk_and_recovers_without_a_restart(
    tmp_path: Path, has_runtime_directory: bool
) -> None:
    if not can_create_disks():
        pytest.skip("needs root and loop devices")
    with (
        Disk(tmp_path / "disk", size=400 << 20) as disk,
        static_site(tmp_path) as url,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
    ):
        runtime = {"NOTIFY_SOCKET": str(tmp_path / "notify")}
        if has_runtime_directory:
            runtime |= {"TMPDIR": str(disk.path), "RUNTIME_DIRECTORY": str(tmp_path)}
        machine = InstalledMachine(disk.path, env=runtime)

        def is_served() -> bool:
            context = ssl.create_default_context()
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection = http.client.HTTPConnection(f"shop.{DOMAIN}")
            with closing(connection), suppress(ssl.SSLError):
                sock = socket.create_connection(("127.0.0.1", machine.ports.https))
                connection.sock = context.wrap_socket(sock, server_hostname=connection.host)
                connection.request("GET", "/")
                return connection.getresponse().status == 200
            return False

        with machine:
            machine.init(f"--app=shop={url}")
            wait_until(is_served)
            machine.stop()
            systemd.bind(runtime["NOTIFY_SOCKET"])
            systemd.settimeout(120)
            filler = fill(disk)
            machine.start()
            while b"READY=1" not in systemd.recv(4096):
                fill(disk)  # a start deletes a few files
            wait_until(is_served)
            wait_until(lambda: "is full" in machine.run("status")[1])

            filler.unlink()
            wait_until(lambda: machine.api.request("PUT", "/api/v3/apps/new", {}).status < 300)
            wait_until(lambda: "disk_full" not in machine.run("status")[1])
            assert is_served()
