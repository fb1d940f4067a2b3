"""Telling a restart from a copy."""

from pathlib import Path

import pytest

from smartgw_hosts import machine, system
from smartgw_hosts.machine import LocalMachine
from tests.support.hosts.bus_messages import SimulatedHost


@pytest.fixture
def cards(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, str]:
    """The network cards of a simulated machine, whose kernel boot ID is in `tmp_path`."""
    found = {"02:00:00:00:00:01": "10.0.0.1"}
    monkeypatch.setattr(system, "network_cards", lambda: found)
    monkeypatch.setattr(machine, "_KERNEL_BOOT_ID", tmp_path / "kernel")
    return found


def since(local: LocalMachine, boot: int) -> int:
    return local.describe(SimulatedHost().describe(), boot).machine_since


@pytest.mark.usefixtures("cards")
def test_a_restart_keeps_the_id_and_a_reboot_keeps_the_precedence(tmp_path: Path) -> None:
    first = LocalMachine(tmp_path / "key.boot")
    assert since(first, 1) == 1
    assert LocalMachine(tmp_path / "key.boot").id == first.id
    (tmp_path / "kernel").write_text("rebooted")
    rebooted = LocalMachine(tmp_path / "key.boot")
    assert rebooted.id != first.id
    assert (since(rebooted, 2), rebooted.is_new) == (1, False)


def test_a_cloned_disk_is_new_until_it_is_accepted(tmp_path: Path, cards: dict[str, str]) -> None:
    since(LocalMachine(tmp_path / "key.boot"), 1)
    cards["02:00:00:00:00:02"] = cards.popitem()[1]
    for boot in (2, 3):
        copy = LocalMachine(tmp_path / "key.boot")
        assert (since(copy, boot), copy.is_new) == (boot, True)
    copy.confirm()
    assert since(LocalMachine(tmp_path / "key.boot"), 4) == 3


def test_a_memory_snapshot_is_told_by_its_addresses(tmp_path: Path, cards: dict[str, str]) -> None:
    running = LocalMachine(tmp_path / "key.boot")
    original_id = running.id
    since(running, 1)
    assert not running.detect_move()
    cards["02:00:00:00:00:01"] = "10.0.0.2"
    assert running.detect_move()
    assert running.id == LocalMachine(tmp_path / "key.boot").id != original_id
    assert since(running, 2) == 2
    cards["02:00:00:00:00:02"] = "10.0.1.2"
    assert not running.detect_move()


def test_a_late_first_address_is_not_a_move(tmp_path: Path, cards: dict[str, str]) -> None:
    cards["02:00:00:00:00:01"] = ""
    running = LocalMachine(tmp_path / "key.boot")
    since(running, 1)
    cards["02:00:00:00:00:01"] = "10.0.0.1"
    assert not running.detect_move()
    cards["02:00:00:00:00:01"] = "10.0.0.2"
    assert running.detect_move()
