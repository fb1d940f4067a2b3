"""A machine that root starts in the foreground runs as the service user."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.features.gateways.local.backup_key import published_key_ids
from smartgw.machine.supervisor.start import wait_until_ready
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.paths import REPO
from tests.support.processes.programs import SMARTGW, Program, run
from tests.support.processes.readable_root import SERVICE_ID

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="requires root")
NET_BIND_SERVICE = 1 << 10


class ReadableMachine(InstalledMachine):
    def spawn(self, *args: str) -> Program:
        unshare = [str(shutil.which("unshare")), "--mount"]
        if subprocess.run([*unshare, "true"], check=False).returncode:
            pytest.skip("requires a mount namespace")
        wrapper = [
            sys.executable,
            "-m",
            "tests.support.processes.readable_root",
            str(self.directory.root.parent),
        ]
        self.process = Program([*unshare, *wrapper, *SMARTGW, *args], cwd=REPO)
        return self.process


def assert_unprivileged(machine: InstalledMachine) -> None:
    assert machine.process is not None
    supervisor = machine.process.pid
    children = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    assert len(children) >= 3, "the gateway, NATS and Valkey"
    for pid in (supervisor, *children):
        try:
            lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        except FileNotFoundError, ProcessLookupError:
            continue  # the child that finishes `init` or `join` has exited
        status = {name: values for name, *values in map(str.split, lines)}
        assert {*status["Uid:"], *status["Gid:"], *status["Groups:"]} == {str(SERVICE_ID)}
        assert int(status["CapPrm:"][0], 16) == int(status["CapEff:"][0], 16) == NET_BIND_SERVICE
    assert "ROOT" not in machine.process.errors


@pytest.mark.slow
def test_init_join_and_run_drop_privileges(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with (
        ReadableMachine(tmp_path) as first,
        ReadableMachine(tmp_path_factory.mktemp("m"), "gw-2") as second,
    ):
        first.init("--app", "shop=http://127.0.0.1:9")
        assert_unprivileged(first)
        first.stop(signal.SIGINT)
        first.start()
        wait_until_ready(first.directory)
        assert_unprivileged(first)
        second.set_up("join", first.invite())
        assert_unprivileged(second)


@pytest.mark.slow
def test_a_backup_that_only_root_can_read_is_restored(tmp_path: Path) -> None:
    backup, key = tmp_path / "backup", tmp_path / "backup.key"
    with InstalledMachine(tmp_path, "old") as old:
        old.init()
        old.api.post("/api/v3/changes", {"apps": {"shop": {}}})
        wait_until(
            lambda: published_key_ids(
                old.membership.machines[0], old.membership.installation.backup_key
            )
        )
        code, _, errors = run(
            "backup", "create", str(backup), "--config", str(old.directory.config)
        )
        assert code == 0, errors
        old.directory.backup_key.rename(key)
    with ReadableMachine(tmp_path) as new:
        new.set_up("init", "--restore", str(backup), "--backup-key", str(key))
        assert_unprivileged(new)
        wait_until(lambda: new.api.request("GET", "/api/v3/apps/shop").status == 200)


def test_a_machine_that_must_stay_root_says_so(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        assert machine.process is not None
        assert "RUNNING AS ROOT, because other users cannot access" in machine.process.errors
        assert machine.directory.root.stat().st_uid == 0
