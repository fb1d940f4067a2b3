"""Machines start from earlier disks and from copies, and attackers try to stop members."""

import asyncio
import shutil
import signal
import stat
from pathlib import Path

import pytest

from smartgw.features.gateways.local import peer_check, receipts
from smartgw.features.gateways.local.peer_check import PeerAnswer, PeerQuery
from smartgw.machine.supervisor.start import wait_until_ready
from smartgw.machine.supervisor.systemd import LEFT_EXIT_CODE
from tests.e2e.machine.test_membership import apps, machines, remove_by_force, states
from tests.e2e.machine.test_redundancy import wait_for_status
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.programs import run

__all__ = ["machines"]


def receipt(machine: InstalledMachine) -> str:
    record = machine.membership.machine(machine.id)
    return "" if record is None else receipts.receipt_of(record)


def has_current_milestone(machine: InstalledMachine, *, machines: int) -> bool:
    """Return whether the machine has published the milestone in which this many are active."""
    membership = machine.membership
    record = membership.machine(machine.id)
    assert record is not None
    fingerprint = receipts.fingerprint_of(membership, record)
    return len(membership.active) == machines and fingerprint in receipt(machine)


def copy_disk(machine: InstalledMachine, name: str) -> Path:
    def sockets(folder: str, names: list[str]) -> list[str]:
        return [name for name in names if stat.S_ISSOCK(Path(folder, name).lstat().st_mode)]

    root = machine.directory.root
    return shutil.copytree(root, root.with_name(name), symlinks=True, ignore=sockets)


def take_snapshot(machine: InstalledMachine) -> Path:
    machine.stop(signal.SIGKILL)
    snapshot = copy_disk(machine, f"{machine.id}-snapshot")
    machine.start()
    wait_until_ready(machine.directory)
    return snapshot


def boot_from(machine: InstalledMachine, snapshot: Path) -> None:
    machine.stop(signal.SIGKILL)
    shutil.rmtree(machine.directory.root)
    shutil.copytree(snapshot, machine.directory.root, symlinks=True)
    machine.start()


def assert_stops_as_outdated(machine: InstalledMachine) -> None:
    assert machine.process is not None
    assert machine.process.wait(90) == LEFT_EXIT_CODE
    machine.stop()
    advice = " ".join("".join(machine.run("status")[1:]).split())
    assert "its disk is outdated" in advice
    assert f"smartgw gateways remove {machine.id}" in advice
    assert "smartgw join TOKEN --cluster east" in advice


def send(machine: InstalledMachine, query: PeerQuery) -> PeerAnswer:
    return asyncio.run(peer_check.send((machine.address, machine.ports.peers), query))


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_disk_from_before_the_other_machines_joined(machines: list[InstalledMachine]) -> None:
    """The other machines must reach out to it, even after they have removed it."""
    first, second, third = machines
    snapshot = take_snapshot(first)
    token = first.invite("--uses", "2")
    second.set_up("join", token)
    third.set_up("join", token)

    boot_from(first, snapshot)
    assert_stops_as_outdated(first)
    for member in (second, third):
        wait_for_status(member, "gw-1 has stopped because it was started from an outdated disk")

    remove_by_force(second, "gw-1")
    boot_from(first, snapshot)
    assert_stops_as_outdated(first)
    assert first.directory.encryption_key.read_text() != second.directory.encryption_key.read_text()

    assert first.run("gateways", "leave")[0] == 0
    first.set_up("join", second.invite(), "--cluster", "east")
    assert states(first) == dict.fromkeys(("gw-1", "gw-2", "gw-3"), "active")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_disk_catches_up_unless_it_predates_a_rotation(machines: list[InstalledMachine]) -> None:
    first, second, third = machines
    token = first.invite("--uses", "2")
    second.set_up("join", token)
    third.set_up("join", token)
    wait_until(lambda: has_current_milestone(second, machines=3))
    snapshot = take_snapshot(second)
    first.api.put("/api/v3/apps/shop?wait=30", {})
    boot_from(second, snapshot)
    wait_until_ready(second.directory)
    wait_until(lambda: "shop" in apps(second))

    third.stop(signal.SIGKILL)
    remove_by_force(first, "gw-3")
    # The removed machine replays everything that it has seen.
    for record in third.membership.machines:
        for member in (first, second):
            send(member, PeerQuery(receipt=receipts.receipt_of(record)))
            assert not member.directory.left.exists()

    (snapshot / "logs/nats.log").unlink()
    boot_from(second, snapshot)
    assert_stops_as_outdated(second)
    assert not second.directory.log("nats").exists()
    wait_for_status(first, "outdated disk", "smartgw gateways remove gw-2")


def test_neither_a_copy_nor_a_stranger_disturbs_a_running_machine(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        wait_until(lambda: receipt(machine))
        copy = tmp_path / "copy"
        for name in ("keys", "managed"):  # the servers keep changing the other files
            ignore = shutil.ignore_patterns("*.new")
            shutil.copytree(machine.directory.root / name, copy / name, ignore=ignore)
        (copy / "run").mkdir()
        code, _, errors = run("run", "--dir", str(copy))
        assert code == LEFT_EXIT_CODE
        assert "is a copy of gw-1" in errors
        assert not (copy / "logs/nats.log").exists()
        code, output, _ = run("gateways", "leave", "--dir", str(copy))
        assert (code, "gateways remove" in output, copy.exists()) == (0, False, False)

        _, fingerprint, digest = receipt(machine).split()
        for text in (receipt(machine), f"9 {fingerprint} {digest}"):
            answer = send(machine, PeerQuery(receipt=text, challenge="x", sender="0" * 32))
            assert answer.instance
            assert answer == PeerAnswer(instance=answer.instance)
        assert not machine.directory.left.exists()
        assert states(machine) == {"gw-1": "active"}
