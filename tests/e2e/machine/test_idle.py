"""An idle machine rarely wakes up, and still follows changes."""

import time
from pathlib import Path

import pytest

from smartgw.features.gateways.membership import PROGRESS_PATH
from tests.bench import proc
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.servers import command

pytestmark = pytest.mark.slow


def _wakeups_per_second(pid: int) -> float:
    started_at = time.monotonic()
    before = proc.wakeups(pid)
    time.sleep(4)
    return (proc.wakeups(pid) - before) / (time.monotonic() - started_at)


def test_an_idle_machine(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init("--workers=2")
        assert machine.process is not None
        supervisor = machine.process.pid
        wait_until(lambda: _wakeups_per_second(supervisor) < 4)
        for name, limit in {"smartgw serve": 25, "smartgw worker": 6, "valkey-server": 6}.items():
            pid = next(pid for pid in proc.tree(supervisor) if name in command(pid))
            wait_until(lambda: _wakeups_per_second(pid) < limit, description=name)  # noqa: B023

        woken_at = machine.directory.run.stat().st_mtime_ns
        revision = machine.membership.revision
        machine.api.put(PROGRESS_PATH, {"version": "0", "progress": {}})
        wait_until(lambda: machine.directory.run.stat().st_mtime_ns != woken_at)
        wait_until(lambda: machine.membership.revision > revision)
