"""Which evidence shows that a disk is outdated or a copy."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.features.gateways.local import receipts
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import generate_keys
from smartgw.features.gateways.records import Machine
from tests.unit.machine.test_sync import LOCAL, OTHER, members


def new_disk(root: Path) -> MachineDirectory:
    directory = MachineDirectory(root)
    directory.create()
    generate_keys(directory)
    directory.supervisor_lock.touch()
    return directory


def copy_of(disk: MachineDirectory) -> MachineDirectory:
    return MachineDirectory(shutil.copytree(disk.root, disk.root.with_name("copy")))


def issue(disk: MachineDirectory, *others: Machine, local: Machine = LOCAL) -> str:
    return receipts.issue(disk, members(local, *others, revision=1), local)


@pytest.fixture
def disk(tmp_path: Path) -> MachineDirectory:
    return new_disk(tmp_path / "disk")


def test_only_a_disk_that_missed_a_milestone_is_outdated(disk: MachineDirectory) -> None:
    alone = issue(disk)
    snapshot = copy_of(disk)
    assert issue(disk, local=replace(LOCAL, version="2.0", progress=(("a", "b"),))) == alone
    joined = issue(disk, OTHER)
    assert receipts.confirm_outdated(snapshot, joined)
    assert not receipts.confirm_outdated(snapshot, alone)
    assert not any(receipts.confirm_outdated(disk, receipt) for receipt in (alone, joined))

    for name in "abc":  # it cannot overtake the original
        issue(snapshot, replace(OTHER, id=name))
    assert receipts.confirm_outdated(snapshot, joined)


def test_a_copy_that_takes_over_outdates_the_original(disk: MachineDirectory) -> None:
    issue(disk)
    moved = issue(copy_of(disk), local=replace(LOCAL, address="10.0.0.9"))
    assert receipts.confirm_outdated(disk, moved)


def test_forged_and_forgotten_receipts_prove_nothing(
    disk: MachineDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receipts, "MAX_MILESTONES", 1)
    forgotten = issue(disk)
    number, fingerprint, digest = issue(disk, OTHER).split()
    stranger = new_disk(tmp_path / "stranger")
    foreign = [issue(stranger, replace(OTHER, id=name)) for name in "abc"]
    altered = (f"9 {fingerprint} {digest}", f"{number} {digest} {digest}")
    for receipt in (forgotten, *foreign, *altered, "", "é"):
        assert receipts.confirm_outdated(disk, receipt) is None


def test_only_the_machine_itself_can_confirm_that_it_stopped(
    disk: MachineDirectory, tmp_path: Path
) -> None:
    snapshot = copy_of(disk)
    receipt = issue(disk)
    membership = members(replace(LOCAL, progress=((receipts.STEP, receipt),)), OTHER, revision=1)
    peer = new_disk(tmp_path / "peer")
    receipts.store_confirmations(peer, membership, [receipt, *receipt.split(), ""])
    assert receipts.load_confirmations(peer, membership) == {}
    confirmation = receipts.confirm_outdated(snapshot, receipt) or ""
    receipts.store_confirmations(peer, membership, [confirmation])
    assert receipts.load_confirmations(peer, membership) == {LOCAL.id: confirmation}


def test_only_a_fresh_answer_of_another_instance_counts(
    disk: MachineDirectory, tmp_path: Path
) -> None:
    original = receipts.answer_challenge(copy_of(disk), "fresh")
    assert receipts.is_other_instance(disk, "fresh", original)
    assert not receipts.is_other_instance(disk, "later", original)
    relayed = receipts.answer_challenge(disk, "fresh")
    foreign = receipts.answer_challenge(new_disk(tmp_path / "stranger"), "fresh")
    for answer in (relayed, f"0{relayed}", foreign, "", "é é"):
        assert not receipts.is_other_instance(disk, "fresh", answer)


def test_a_malformed_receipt_is_not_passed_on(disk: MachineDirectory) -> None:
    """It would not fit in a query, and it stays in the shared state after its machine's removal."""
    genuine = issue(disk)
    for published, expected in ((genuine, genuine), (genuine * 4, "")):
        machine = replace(OTHER, progress=((receipts.STEP, published),))
        assert receipts.receipt_of(machine) == expected
