"""The gateways of a cluster share their rate limits without any configuration."""

import http.client
import os
import signal
import tempfile
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.servers import alive

pytestmark = pytest.mark.slow


def is_limited(machine: InstalledMachine, app_id: str) -> bool:
    with closing(http.client.HTTPConnection(machine.address, machine.ports.http)) as connection:
        connection.request("GET", "/", headers={"Host": f"{app_id}.{DOMAIN}"})
        return connection.getresponse().status == 429


def redis_status(machine: InstalledMachine) -> dict[str, int]:
    return dict(machine.api.get("/api/v3/status")["redis"])


@pytest.mark.parametrize("workers", ["1", "2"])
def test_rate_limits_follow_the_machines(workers: str) -> None:
    app_ids = (f"app{number}" for number in count())
    with (
        tempfile.TemporaryDirectory() as folder,
        InstalledMachine(Path(folder), "gw-1") as first,
        InstalledMachine(Path(folder), "gw-2") as second,
    ):

        def new_app() -> str:
            app_id = next(app_ids)
            first.api.put(f"/api/v3/apps/{app_id}?wait=10", {"limit": 1, "plain_http": True})
            return app_id

        def counts_in_memory() -> bool:
            app_id = new_app()
            before = redis_status(first)["checks"]
            assert [is_limited(first, app_id) for _ in range(2)] == [False, True]
            return redis_status(first)["checks"] == before

        def is_shared() -> bool:
            app_id = new_app()
            return not is_limited(first, app_id) and is_limited(second, app_id)

        first.init("--workers", workers)
        wait_until(counts_in_memory)
        second.set_up("join", first.invite())
        wait_until(is_shared)

        # With one of two machines lost, NATS has no quorum.
        first.stop(signal.SIGKILL)
        link = second.directory.redis_socket
        wait_until(lambda: link.resolve() == second.directory.valkey_socket.resolve())
        wait_until(lambda: redis_status(second)["disconnected_processes"] == 0)


def test_counts_survive_killed_workers_and_an_upgrade() -> None:
    """New workers and the next generation continue with the same shared memory."""
    with tempfile.TemporaryDirectory() as folder, InstalledMachine(Path(folder), "gw-1") as machine:
        machine.init("--workers", "2")
        machine.api.put("/api/v3/apps/shop?wait=10", {"limit": 3, "plain_http": True})
        checks = redis_status(machine)["checks"]
        assert not is_limited(machine, "shop")
        assert redis_status(machine)["checks"] == checks, "apps are counted in shared memory"
        pids = [worker["pid"] for worker in machine.api.get("/api/v3/status")["workers"]]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not any(map(alive, pids)))
        assert not is_limited(machine, "shop")
        pid = machine.api.get("/api/v3/status")["gateway"]["pid"]
        code, _, errors = machine.run("upgrade")
        assert code == 0, errors
        wait_until(lambda: not alive(pid))
        assert [is_limited(machine, "shop") for _ in range(2)] == [False, True]
