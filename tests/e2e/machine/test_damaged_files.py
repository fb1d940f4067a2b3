"""A damaged data file on a stopped machine never brings back an older state."""

import itertools
import logging
import random
import shutil
import signal
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from smartgw.client.errors import CommandError
from tests.e2e.machine.test_redundancy import wait_for_status
from tests.e2e.machine.test_takeover import installation
from tests.support.gateway import wait_until
from tests.support.installation import InstalledMachine
from tests.support.searches import Search

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

FILES = ("nats/**/KV_smartgw/msgs/*.blk",)
DAMAGES = ("bit", "cut", "emptied")
SHOP = "/api/v3/apps/shop"

_log = logging.getLogger(__name__)


def damage(file: Path, how: str, target: bytes, rng: random.Random) -> None:
    """Damage a file where it last contains `target`, or else at a random place."""
    data = bytearray(file.read_bytes())
    position = data.rindex(target) if target in data else rng.randrange(len(data))
    if how == "bit":
        data[position] ^= 1
    else:
        del data[position if how == "cut" else 0 :]
    file.write_bytes(data)


def label_at(machine: InstalledMachine) -> str:
    """Return the app's label as soon as the machine's gateway responds."""

    def read() -> str:
        with suppress(CommandError):
            return str(machine.api.get(SHOP)["label"])
        return ""

    wait_until(read, 90)
    return read()


def set_label(machine: InstalledMachine, label: str) -> None:
    def write() -> bool:
        return machine.api.request("PUT", f"{SHOP}?wait=30", {"label": label}).status < 300

    wait_until(write, 60, lambda: machine.run("status")[1])


def repair_if_needed(machine: InstalledMachine, backup: Path, label: str) -> None:
    """Follow the advice of a backup that fails, until a backup succeeds."""

    def back_up() -> bool:
        code, _, errors = machine.run("backup", "create", str(backup))
        assert label_at(machine) == label
        if "--from-gateway" in errors:
            wait_for_status(machine, "NATS has lost data", "smartgw backup restore --from-gateway")
            assert label_at(machine) == label
            result = machine.run("backup", "restore", "--from-gateway")
            # NATS restarts if a write replaces a message that it cannot read.
            if "run it again" in result[2]:
                result = machine.run("backup", "restore", "--from-gateway")
            _log.info("restore: %s", result)
            assert result[0] == 0, result
        return code == 0

    wait_until(back_up, 120, lambda: machine.run("status")[1])


@pytest.mark.search
@pytest.mark.parametrize("count", [1, 3])
def test_damaged_files_are_repaired(tmp_path: Path, search: Search, count: int) -> None:
    rng = random.Random(search.seed)
    cases = list(itertools.product(FILES, DAMAGES))
    with ExitStack() as stack:
        first, *others = machines = [
            stack.enter_context(InstalledMachine(tmp_path, f"gw-{n}", address=f"127.0.0.{n}"))
            for n in range(1, count + 1)
        ]
        first.init()
        for other in others:
            other.set_up("join", first.invite())
        for number, (pattern, how) in enumerate(cases):
            label = f"label-{number}"
            set_label(first, "outdated")
            set_label(first, label)
            first.stop()
            files = (first.directory.root / "data").glob(pattern)
            file = max(files, key=lambda path: (path.stat().st_size > 0, path.stat().st_mtime))
            _log.info("%s: %s", how, file)
            damage(file, how, label.encode(), rng)
            first.start()
            assert label_at(first) == label
            repair_if_needed(first, tmp_path / "backup", label)
            if others:
                # A backup reads only one of the replicas.
                code, _, errors = first.run("backup", "restore", "--from-gateway")
                assert code == 0, errors
            assert {label_at(machine) for machine in machines} == {label}
        set_label(first, "repaired")
        wait_until(lambda: "NATS has lost data" not in first.run("status")[1])


def test_a_survivor_whose_replica_lags_takes_over_without_losing_changes(tmp_path: Path) -> None:
    with installation(tmp_path, "east-1", "west-1") as (east, west):
        store = west.directory.nats_stores
        shutil.copytree(store, tmp_path / "lagging")
        set_label(west, "latest")
        east.stop(signal.SIGKILL)
        west.stop()
        shutil.rmtree(store)
        (tmp_path / "lagging").rename(store)
        west.start()
        wait_for_status(west, "smartgw gateways remove east-1")

        code, _, errors = west.run("gateways", "remove", "east-1", "--yes")
        assert code == 0, errors
        assert label_at(west) == "latest"
        set_label(west, "later")
        wait_until(lambda: "NATS has lost data" not in west.run("status")[1])
