"""A machine notices damage that leaves a file well-formed."""

from pathlib import Path

import pytest

from smartgw.client.errors import CommandError
from smartgw.features.gateways.local import receipts
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.supervisor.integrity import check_keys, repair_files, restore_config
from smartgw.machine.supervisor.main import load_machine
from smartgw.machine.supervisor.workers import configured_workers
from smartgw_hosts import keyfile
from tests.support.release.golden import RELEASES, private_copy


@pytest.fixture
def directory(tmp_path: Path) -> MachineDirectory:
    return MachineDirectory(private_copy(RELEASES[-1], tmp_path) / "machine")


@pytest.mark.parametrize("name", ["machine.seed", "cluster.seed", "encryption.seed"])
def test_another_valid_key_is_refused(directory: MachineDirectory, name: str) -> None:
    _, membership = load_machine(directory)
    check_keys(directory, membership, membership.machines[0])
    (directory.keys / name).write_text(keyfile.content_of(bytes(32)))
    with pytest.raises(CommandError, match=f"{name} is damaged"):
        check_keys(directory, membership, membership.machines[0])


def test_only_a_missing_configuration_is_generated_again(directory: MachineDirectory) -> None:
    _, membership = load_machine(directory)
    directory.config.unlink()
    for workers in (3, 5):
        restore_config(directory, membership, membership.machines[0], workers)
    assert configured_workers(directory.config) == 3


def test_a_changed_membership_is_refused(directory: MachineDirectory) -> None:
    file = directory.managed / "membership.json"
    file.write_text(file.read_text().replace("gw-1", "gw-0"))
    with pytest.raises(CommandError, match="is damaged"):
        directory.load()


def test_damaged_milestones_do_not_make_a_disk_outdated(directory: MachineDirectory) -> None:
    _, membership = load_machine(directory)
    (record,) = membership.machines
    assert not receipts.repair_milestones(directory, record)
    directory.milestones.write_text('[[1, "changed"]]')
    assert receipts.confirm_outdated(directory, receipts.receipt_of(record))
    repair_files(directory, membership, record)
    assert receipts.confirm_outdated(directory, receipts.receipt_of(record)) is None
