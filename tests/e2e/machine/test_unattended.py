"""An installation that nobody touches outlives all of its certificates and credentials."""

import json
import platform
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from smartgw.client.errors import CommandError
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.nursery import nursery
from tests.support.processes.servers import free_port
from tests.support.wall_clock.clock import WallClock

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.needs("gcc", "curl"),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the clock for NATS needs x86-64"),
]


def output_of(*command: str) -> str:
    """Run a client, which validates certificates against the moved clock."""
    result = subprocess.run(command, input="", capture_output=True, text=True, check=False)
    return result.stdout + result.stderr


def eventually(check: Callable[[], object]) -> None:
    """Repeat a check until its assertions and API calls succeed."""
    errors = []

    def passes() -> bool:
        try:
            check()
        except (AssertionError, CommandError) as error:
            errors.append(error)
            return False
        return True

    wait_until(passes, timeout=150, description=lambda: errors[-1])


def cli(machine: InstalledMachine, *args: str) -> Any:
    code, output, errors = machine.run(*args, "--json")
    assert code == 0, output + errors
    return json.loads(output)


class Site:
    """Three machines in two clusters, with each kind of host."""

    def __init__(self, folder: Path, clock: WallClock, stack: ExitStack) -> None:
        self.clock = clock
        self.machines: list[InstalledMachine] = []
        self._folder = folder
        self._stack = stack
        self._app = stack.enter_context(closing(Upstream(serve)))
        self._hosts: dict[str, list[str]] = {}
        self._app_ids = (f"app{number}" for number in count())

        self.first = self._new_machine()
        self.first.init("--cluster", "east", "--app", f"local={self._app.address}")
        self._root = folder / "root.pem"
        eventually(self._save_root)
        self.join("--cluster", "east")
        self.join("--cluster", "west", "--pin")
        self._running_hosts = stack.enter_context(ExitStack())
        self.add_host("tunnel")
        self.add_host("direct", "--listen", f"127.0.0.1:{free_port()}")

    def _new_machine(self) -> InstalledMachine:
        number = len(self.machines) + 1
        machine = InstalledMachine(self._folder, f"gw-{number}", address=f"127.0.0.{number}")
        self.machines.append(self._stack.enter_context(machine))
        return machine

    def _save_root(self) -> None:
        """Save the root certificate, which is created with the first certificate."""
        self._root.write_text(cli(self.first, "certs", "root")["roots"][DOMAIN])

    def join(self, *options: str) -> None:
        self._new_machine().set_up("join", self.first.invite(), *options)

    def add_host(self, app_id: str, *options: str) -> None:
        token = cli(self.first, "invite", "host", "--app", app_id, "--cluster", "east")["join"]
        self._hosts[app_id] = [self._app.address, "--force", "--join", token, *options]
        self._running_hosts.enter_context(host(*self._hosts[app_id]))

    def power_off(self) -> None:
        self._running_hosts.close()
        for machine in self.machines:
            machine.stop(signal.SIGKILL)

    def power_on(self) -> None:
        """Start everything again. Like services, the hosts still have their original tokens."""
        for machine in self.machines:
            machine.start()
        for argv in self._hosts.values():
            self._running_hosts.enter_context(host(*argv))

    def check(self) -> None:
        """Wait until everything works. Changes come last, so that they cannot repair anything."""
        for machine in self.machines:
            eventually(partial(self._check_nats_certificate, machine))
            eventually(partial(self._check_apps, machine))
        eventually(self._check_new_rate_limit)
        eventually(self._check_status)

    def _check_nats_certificate(self, machine: InstalledMachine) -> None:
        directory = machine.directory
        script = (
            "import socket, ssl, sys; connection = socket.create_connection(tuple(sys.argv[1:3])); "
            "connection.recv(65536); context = ssl.create_default_context(cafile=sys.argv[3]); "
            "context.wrap_socket(connection, server_hostname=sys.argv[1])"
        )
        address = (machine.address, str(machine.ports.nats))
        assert output_of(sys.executable, "-c", script, *address, str(directory.tls_roots)) == ""

    def _check_apps(self, machine: InstalledMachine) -> None:
        for app_id in ("local", *self._hosts):
            response = self._post(machine, app_id)
            assert response.startswith("HTTP/2 200"), f"{app_id} on {machine.id}: {response}"

    def _check_new_rate_limit(self) -> None:
        """Check that a change reaches the gateways, and that they share a Valkey server."""
        app_id = next(self._app_ids)
        self.first.api.put(f"/api/v3/apps/{app_id}?wait=10", {"limit": 1, "owner": "east"})
        assert self._post(self.first, app_id).startswith("HTTP/2 503")
        assert self._post(self.machines[1], app_id).startswith("HTTP/2 429")

    def _check_status(self) -> None:
        status = self.first.run("status")[1]
        assert f"{len(self.machines)} of {len(self.machines)} up" in status, status
        assert not re.search("_expiring|_clock_skew", status), status

    def _post(self, machine: InstalledMachine, app_id: str) -> str:
        target = ("--connect-to", f"::{machine.address}:{machine.ports.https}", "--noproxy", "*")
        options = ("-sSi", "--max-time", "20", "--data", "", "--cacert", str(self._root))
        return output_of("curl", *options, *target, f"https://{app_id}.{DOMAIN}/")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    nursery()  # the fork server outlives the test, so it must start with the real clock
    clock = WallClock(tmp_path)
    for name, value in {**clock.environment, "XDG_STATE_HOME": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)
    with ExitStack() as stack:
        site = Site(tmp_path, clock, stack)
        site.check()
        yield site


def test_two_years_while_running(site: Site) -> None:
    site.clock.advance(days=800)
    site.check()
    # The other machines and the hosts must accept new connections without a restart of their own.
    site.machines[1].stop()
    site.machines[1].start()
    site.check()
    site.add_host("late", "--listen", f"127.0.0.1:{free_port()}")
    site.join("--cluster", "east")
    site.check()


def test_two_years_while_powered_off(site: Site) -> None:
    site.power_off()
    site.clock.advance(days=800)
    site.power_on()
    site.check()
    site.add_host("late")
    site.join("--cluster", "east")
    site.check()
