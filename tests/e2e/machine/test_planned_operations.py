"""Planned operations fail no ordinary request and raise no problem while visitors use an app.

Run with `-s` to see the duration and the requests of each operation.
"""

import json
import math
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from smartgw.machine.supervisor.workers import MAX_PREDECESSORS
from smartgw_hosts.ownership.clusters import owner
from tests.support.cli.host import host
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.paths import REPO
from tests.support.processes.programs import Program
from tests.support.processes.servers import free_port
from tests.support.workload.app import PREFIX
from tests.support.workload.traffic import Workload

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

APP = next(name for n in count() if owner(name := f"shop{n}", ("east", "west")) == "west")
"""An app that belongs to west whenever that cluster exists, unless it is pinned."""


def succeed(machine: InstalledMachine, *args: str) -> str:
    code, output, errors = machine.run(*args)
    assert code == 0, output + errors
    return output


def shorten_drain(machine: InstalledMachine) -> None:
    """By default, the endless streams would hold a departure for five minutes."""
    config = machine.directory.config
    section = "[processes]\n"
    assert section in config.read_text()
    config.write_text(config.read_text().replace(section, f"{section}stream_drain_timeout = 20\n"))
    assert machine.process is not None
    machine.process.send_signal(signal.SIGHUP)


def count_gateways(machine: InstalledMachine) -> int:
    """Count the machine's serving gateway and its predecessors, without their workers."""
    arguments = f"serve\0--config\0{machine.directory.config}\0".encode()
    found = 0
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            found += arguments in path.read_bytes()
    return found


@contextmanager
def arriving_streams(machine: InstalledMachine) -> Iterator[None]:
    """Keep opening endless streams, so that every new gateway process gets one."""
    done = threading.Event()
    request = f"GET {PREFIX}/events HTTP/1.1\r\nHost: {APP}.{DOMAIN}\r\n\r\n".encode()

    def open_streams() -> None:
        with ExitStack() as clients:
            while not done.wait(3):
                client = clients.enter_context(Downstream((machine.address, machine.ports.http)))
                client.send(request)

    with ThreadPoolExecutor() as threads:
        opening = threads.submit(open_streams)
        try:
            yield
        finally:
            done.set()
            opening.result()


class Site(ExitStack):
    """Three machines that are not set up yet, and an app. Visitors use the machines in `in_dns`."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self.machines = [
            self.enter_context(InstalledMachine(folder, f"gw-{n}", address=f"127.0.0.{n}"))
            for n in (1, 2, 3)
        ]
        self.in_dns = self.machines[:1]
        self.errors: list[str] = []
        self._workload = Workload(
            f"{APP}.{DOMAIN}",
            lambda: [(machine.address, machine.ports.https) for machine in self.in_dns],
            tls=True,
            hold_seconds=900,
        )

    def serve(self, *clusters: str) -> None:
        """Run the unpinned app with a tunneled host in each cluster, and start the workload."""
        first = self.machines[0]
        # All visitors have the same address, so they share one rate limit.
        first.api.put(f"/api/v3/apps/{APP}", {"limit": 100_000, "plain_http": True})
        port = free_port()
        app = Program([sys.executable, str(REPO / "tests/support/workload/app.py"), str(port)])
        self.callback(app.communicate)
        self.callback(app.kill)
        for cluster in clusters:
            invite = succeed(first, "invite", "host", "--app", APP, "--cluster", cluster, "--json")
            options = ("--id", f"{cluster}-1", "--join", json.loads(invite)["join"])
            state = str(self._folder / cluster)
            self.enter_context(host(f"127.0.0.1:{port}", *options, XDG_STATE_HOME=state))
        wait_until(lambda: first.api.get(f"/api/v3/apps/{APP}")["status"]["live"])
        if len(clusters) > 1:
            # The app is live once its owner has a host, but the move needs the other cluster's.
            wait_until(lambda: not first.run("apps", "move", APP, "--unpin")[0])
        self.enter_context(self._workload.running())
        self._workload.wait_until_active()

    @contextmanager
    def operation(self, name: str) -> Iterator[None]:
        """Record the failed requests and new problems in `errors`, so that the test continues."""
        workload = self._workload
        problems_before = self._problems()
        sent_before = len(workload.results)
        started = time.monotonic()
        yield
        seconds = time.monotonic() - started
        workload.wait_until_active()
        sent = workload.results[sent_before:]
        wait_until(lambda: all(result.finished < math.inf for result in sent))
        failures = workload.failures(since=started)
        problems = sorted(self._problems() - problems_before)
        print(f"{name}: {seconds:.1f} s, {len(failures)} of {len(sent)} ordinary requests failed")
        self.errors += [f"{name}: {error}" for error in (*failures[:5], *problems)]

    def _problems(self) -> set[str]:
        """Read the warnings about problems from the logs, which outlive a gateway process."""
        logs = (machine.directory.log("gateway") for machine in self.machines)
        return {
            line
            for log in logs
            if log.exists()
            for line in log.read_text().splitlines()
            if " WARNING " in line and " Next: " in line
        }


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path) as site:
        yield site


def test_upgrades_rollbacks_and_a_rotation(site: Site) -> None:
    machine = site.machines[0]
    machine.init("--cluster", "east", "--workers", "2")
    site.serve("east")
    site.enter_context(arriving_streams(machine))
    # Another path to the interpreter stands in for another version's environment.
    for name, python in (("upgrade", f"{sys.prefix}/bin/python3"), ("rollback", sys.executable)):
        with site.operation(name):
            command = [python, "-m", "smartgw", "upgrade", "--dir", str(machine.directory.root)]
            subprocess.run(command, check=True)
    assert count_gateways(machine) > 1, "streams continue in a previous process"

    with site.operation("configuration change"):
        succeed(machine, "apps", "set", APP, "--timeout", "90s", "--wait")
    changes = json.loads(succeed(machine, "history", "--json"))["changes"]
    with site.operation("configuration rollback"):
        succeed(machine, "rollback", str(max(each["generation"] for each in changes)), "--wait")

    with site.operation("key rotation"):
        succeed(machine, "gateways", "rotate")
    assert not site.errors, "\n".join(site.errors)
    assert count_gateways(machine) <= 1 + MAX_PREDECESSORS


def test_gateways_join_and_leave(site: Site) -> None:
    first, second, third = site.machines
    first.init("--cluster", "east")
    shorten_drain(first)
    site.serve("east")
    with site.operation("join"):
        second.set_up("join", first.invite())
        site.in_dns = [first, second]
    with site.operation("join of a new cluster"):
        third.set_up("join", first.invite(), "--cluster", "west", "--pin")
        site.in_dns = [first, second, third]
    with site.operation("leave"):
        site.in_dns = [second, third]
        succeed(first, "gateways", "leave")
    with site.operation("key rotation after the leave"):
        wait_until(lambda: second.membership.rotating)
        wait_until(lambda: not second.membership.rotating, 240)
    assert not site.errors, "\n".join(site.errors)


def test_the_last_gateway_of_the_owner_cluster_leaves(site: Site) -> None:
    first, second, _ = site.machines
    first.init("--cluster", "east")
    second.set_up("join", first.invite(), "--cluster", "west")
    site.serve("east", "west")
    with site.operation("leave of the owner cluster"):
        succeed(second, "gateways", "leave", "--rebalance")
    assert not site.errors, "\n".join(site.errors)


def test_a_cluster_without_apps_leaves(site: Site) -> None:
    first, second, _ = site.machines
    first.init("--cluster", "east")
    site.serve("east")
    with site.operation("join of a new cluster"):
        second.set_up("join", first.invite(), "--cluster", "west", "--pin")
        site.in_dns = [first, second]
    shorten_drain(second)
    with site.operation("leave of a cluster without apps"):
        site.in_dns = [first]
        succeed(second, "gateways", "leave")
    assert not site.errors, "\n".join(site.errors)
