"""Machines join, leave and are removed while the installation keeps serving."""

import http.client
import json
import shutil
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from smartgw.client.errors import CommandError
from smartgw.machine.supervisor.start import wait_until_ready
from smartgw_hosts.ownership.clusters import owner
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine, patch_at_startup
from tests.support.processes.programs import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

_KILL_AFTER = """
import os, signal, sys
from importlib import import_module
from smartgw.__main__ import main

module, *parents, name = sys.argv.pop(1).split(":")
target = import_module(module)
for parent in parents:
    target = getattr(target, parent)
original = getattr(target, name)
calls_left = int(sys.argv.pop(1))

def call_and_die(*args, **kwargs):
    global calls_left
    result = original(*args, **kwargs)
    calls_left -= 1
    if not calls_left:
        os.kill(os.getpid(), signal.SIGKILL)
    return result

setattr(target, name, call_and_die)
main()
"""
"""Runs smartgw, and kills it when a function returns for the Nth time."""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[InstalledMachine]]:
    """Three machines, of which the first has been set up."""
    with ExitStack() as stack:
        found = [
            stack.enter_context(InstalledMachine(tmp_path, f"gw-{n}", address=f"127.0.0.{n}"))
            for n in (1, 2, 3)
        ]
        found[0].init("--cluster", "east")
        yield found


def kill_after(function: str, calls: int, command: list[str]) -> None:
    arguments = [sys.executable, "-c", _KILL_AFTER, function, str(calls), *command]
    assert subprocess.run(arguments, check=False).returncode == -signal.SIGKILL, function


def gateway_tokens(machine: InstalledMachine) -> list[str]:
    tokens = machine.api.get("/api/v3/join-tokens")["tokens"]
    return [token["token_id"] for token in tokens if token["role"] == "gateway"]


def states(machine: InstalledMachine) -> dict[str, str]:
    return {
        row["gateway"]: row["machine"]["state"]
        for row in machine.api.get("/api/v3/gateways")["gateways"]
        if row["machine"]
    }


def apps(machine: InstalledMachine) -> dict[str, str | None]:
    return {
        app["app_id"]: app["owner"] for app in machine.api.list_all("/api/v3/apps", "apps")["apps"]
    }


def listed_clusters(machine: InstalledMachine) -> list[str]:
    return [entry["id"] for entry in machine.api.get("/api/v3/discovery/clusters")["clusters"]]


def post(machine: InstalledMachine, app: str = "shop") -> int | str:
    """Send a write to an app through a machine, and return the status or the error."""
    try:
        with closing(http.client.HTTPConnection(machine.address, machine.ports.http)) as client:
            client.request("POST", "/", b"x", {"Host": f"{app}.{DOMAIN}"})
            return client.getresponse().status
    except OSError as error:
        return repr(error)


@contextmanager
def serving(machine: InstalledMachine, app: str = "shop") -> Iterator[None]:
    """Serve an app through tunnels to the machine's cluster."""
    machine.api.put(f"/api/v3/apps/{app}", {"plain_http": True})
    token = json.loads(machine.run("invite", "host", "--app", app, "--json")[1])["join"]
    state = str(machine.directory.root.parent / f"host-{app}")
    with (
        closing(Upstream(serve)) as upstream,
        host(upstream.address, "--join", token, XDG_STATE_HOME=state),
    ):
        wait_until(lambda: post(machine, app) == 200)
        yield


class Load:
    """Sends requests to the machines in `targets`, and keeps changing the shared state."""

    def __init__(self, *targets: InstalledMachine) -> None:
        self.targets = targets
        self.results = Counter[tuple[str, int | str]]()
        self.stored: set[str] = set()
        self._sending = threading.Lock()
        self._writing = threading.Lock()
        self._done = threading.Event()
        self._threads = [threading.Thread(target=work) for work in (self._send, self._write)]

    def send_to(self, *targets: InstalledMachine) -> None:
        """Change the targets. Once this returns, the previous ones can be stopped."""
        with self._writing, self._sending:
            self.targets = targets

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        for thread in self._threads:
            thread.join()

    def _send(self) -> None:
        while not self._done.wait(0.05):
            with self._sending:
                self.results.update((machine.id, post(machine)) for machine in self.targets)

    def _write(self) -> None:
        for number in count():
            if self._done.wait(0.3):
                return
            app = f"app-{number}"
            with self._writing:
                response = self.targets[0].api.request("PUT", f"/api/v3/apps/{app}", {})
            if response.status == 201:
                self.stored.add(app)


def leave(machine: InstalledMachine, *args: str) -> None:
    code, output, errors = machine.run("gateways", "leave", *args)
    assert code == 0, errors
    assert ("to a safe place" in " ".join(output.split())) == machine.directory.backup_key.exists()
    assert machine.process is not None
    machine.process.wait(10)
    assert {path.name for path in machine.directory.root.glob("*")} <= {"backup.key"}


def test_growing_to_three_and_shrinking_back_loses_nothing(
    machines: list[InstalledMachine],
) -> None:
    """The machine that remains is not the one that created the installation."""
    first, second, third = machines
    token = first.invite("--uses", "2")
    with serving(first), Load(first) as load:
        second.set_up("join", token)
        load.send_to(second, first)
        third.set_up("join", token, "--workers", "2")
        load.send_to(second, first, third)
        assert states(third) == {"gw-1": "active", "gw-2": "active", "gw-3": "active"}
        wait_until(lambda: load.results["gw-3", 200] > 20)

        load.send_to(second, third)
        leave(first)
        # Its former members could otherwise join again, and receive the rotated secrets.
        wait_until(lambda: not gateway_tokens(second))
        load.send_to(second)
        leave(third)
        written = len(load.stored)
        wait_until(lambda: len(load.stored) > written + 3)
    assert set(load.results) == {("gw-1", 200), ("gw-2", 200), ("gw-3", 200)}, load.results
    assert states(second) == {"gw-2": "active"}

    # Without the gateway's own copy, the apps can only come from NATS.
    second.stop()
    shutil.rmtree(second.directory.data / "gateway")
    second.start()
    wait_until_ready(second.directory)
    assert load.stored <= apps(second).keys()
    assert third.run("gateways", "leave")[0] == 0


def test_leaving_names_the_apps_that_lose_their_only_host(tmp_path: Path) -> None:
    with (
        closing(Upstream(serve)) as upstream,
        InstalledMachine(tmp_path) as first,
        InstalledMachine(tmp_path, "gw-2", address="127.0.0.2") as second,
    ):
        # The local server of blog is down, so a response shows that its other host is connected.
        first.init(f"--app=shop={upstream.address}", "--app=blog=http://127.0.0.1:9")
        second.set_up("join", first.invite())
        # `leave` first reads the list of machines that the local supervisor has saved.
        wait_until(lambda: (saved := first.directory.load()) and len(saved[1].active) == 2)
        with serving(first, "blog"):
            wait_until(lambda: first.api.get("/api/v3/apps/shop")["status"]["live"])
            code, _, errors = first.run("gateways", "leave")
    assert code == 0, errors
    (warning,) = (line for line in errors.splitlines() if "loses its only host" in line)
    assert warning.endswith("run: smartgw invite host --app shop")


def test_join_can_be_killed_at_every_step(machines: list[InstalledMachine]) -> None:
    first, second, third = machines
    token = first.invite()
    command = ["join", token, "--cluster", "west", *second.options]
    for function, calls, admitted in (
        ("smartgw.machine.cli.join:_check", 1, False),
        ("smartgw.machine.cli.setup:prepare_machine", 1, False),
        ("smartgw.machine.cli.join:_request_admission", 1, True),
        ("smartgw.machine.cli.join:write_atomic", 1, True),
        ("smartgw.machine.cli.join:write_config", 1, True),
        ("smartgw.features.gateways.local.directory:MachineDirectory:save", 1, True),
    ):
        kill_after(function, calls, command)
        assert states(first).get("gw-2") == ("joining" if admitted else None), function
        assert listed_clusters(first) == ["east"]

    code, _, errors = run("join", first.invite(), *third.options)
    assert code == 1
    assert '"gw-2" is still joining' in errors

    def is_live(machine: InstalledMachine) -> bool:
        with suppress(CommandError):
            return bool(machine.api.get("/api/v3/membership")["live"])
        return False

    for stage in (
        lambda: second.directory.log("nats").exists(),
        lambda: not is_live(first),  # the buckets are being moved
        lambda: is_live(second),
        lambda: states(first)["gw-2"] == "active",
    ):
        second.spawn(*command)
        wait_until(stage, timeout=120)
        second.stop(signal.SIGKILL)

    assert second.set_up("join", token, "--cluster", "west") == {
        "machine": "gw-2",
        "cluster": "west",
    }
    assert run(*command)[0] == 0
    wait_until(lambda: listed_clusters(first) == listed_clusters(second) == ["east", "west"])
    second.api.put("/api/v3/apps/shop", {})
    wait_until(lambda: "shop" in apps(first))
    code, _, errors = run("join", token, *third.options)
    assert code == 1
    assert "already used by gw-2" in errors


def test_clusters_come_and_go_without_moving_apps(machines: list[InstalledMachine]) -> None:
    first, second, third = machines
    app = next(name for n in count() if owner(name := f"a{n}", ("east", "west")) == "west")
    token = first.invite("--uses", "2")
    with serving(first, app):
        second.set_up("join", token, "--cluster", "west", "--pin")
        assert apps(first) == {app: "east"}
        wait_until(lambda: post(second, app) == 200)

        # The token came from the other cluster, which does not have this cluster's key.
        third.set_up("join", token, "--cluster", "west")
        key = third.directory.cluster_key.read_text()
        assert key == second.directory.cluster_key.read_text()
        assert key != first.directory.cluster_key.read_text()
        wait_until(lambda: post(third, app) == 200)

        code, _, errors = first.run("gateways", "leave", "--rebalance")
        assert code == 1
        assert f"owns 1 pinned app: {app}" in errors
        assert "was running" in first.run("gateways", "remove", "gw-3")[2]

        for dead in (third, second):  # the second removal has no quorum
            dead.stop(signal.SIGKILL)
            code, _, errors = first.run("gateways", "remove", dead.id, "--force")
            assert code == 0, errors
            assert dead.id not in states(first)
            assert not any(
                row["machine"]
                for row in first.api.get("/api/v3/gateways")["gateways"]
                if row["gateway"] == dead.id
            )
            assert post(first, app) == 200
        wait_until(lambda: listed_clusters(first) == ["east"])
        assert not gateway_tokens(first)
        first.api.put("/api/v3/apps/later?wait=5", {})
        assert first.run("gateways", "remove", "gw-2")[0] == 0


def test_one_survivor_of_three_continues_alone(machines: list[InstalledMachine]) -> None:
    first, second, third = machines
    token = first.invite("--uses", "2")
    second.set_up("join", token)
    third.set_up("join", token)
    first.api.put("/api/v3/apps/shop?wait=10", {})
    first.stop(signal.SIGKILL)
    second.stop(signal.SIGKILL)
    wait_until(lambda: not third.api.get("/api/v3/gateways/gw-2")["machine"]["running"])
    assert "smartgw gateways leave --force" in second.run("gateways", "leave")[2]

    code, _, errors = third.run("gateways", "remove", "gw-1", "gw-2")
    assert code == 0, errors
    assert states(third) == {"gw-3": "active"}
    third.api.put("/api/v3/apps/later", {})
    assert apps(third).keys() == {"shop", "later"}

    assert second.run("gateways", "leave", "--force")[0] == 0
    assert not second.directory.root.exists()


def remove_by_force(survivor: InstalledMachine, *names: str) -> None:
    """Remove machines, and wait until the keys that they held are rotated."""
    key = survivor.directory.cluster_key.read_text()
    code, _, errors = survivor.run("gateways", "remove", *names, "--force")
    assert code == 0, errors
    wait_until(lambda: survivor.directory.cluster_key.read_text() != key, 240)
    wait_until(lambda: not survivor.membership.rotating, 240)


def assert_stops_as_removed(machine: InstalledMachine) -> None:
    assert machine.process is not None
    _, errors = machine.process.communicate(60)
    assert "gw-1 confirms that this machine was removed" in errors
    machine.process = None
    assert machine.run("run")[0] == 3
    assert any(machine.directory.data.iterdir())
    advice = " ".join("".join(machine.run("status")[1:]).split())
    assert "was removed" in advice
    assert "smartgw gateways remove" not in advice


def test_removed_machines_do_not_come_back(machines: list[InstalledMachine]) -> None:
    """They stop although they are a majority and the survivor has replaced all its keys."""
    first, second, third = machines
    token = first.invite("--uses", "2")
    for machine in (second, third):
        machine.set_up("join", token)
    wait_until(lambda: len(second.membership.active) == len(third.membership.active) == 3)
    for machine in (second, third):
        machine.stop(signal.SIGKILL)
    remove_by_force(first, "gw-2", "gw-3")
    old_keys = first.membership.machines[0].keys
    first.api.post("/api/v3/rotations", {"keys": ["machine-keys"]})
    wait_until(lambda: old_keys not in first.membership.machines[0].trusted_keys, 240)

    for machine in (second, third):
        machine.directory.log("nats").unlink()
        machine.start()
    for machine in (second, third):
        assert_stops_as_removed(machine)
        assert not machine.directory.log("nats").exists()

    # While the survivor is unreachable, they cannot tell a removal from its failure.
    first.stop()
    for machine in (second, third):
        machine.directory.left.unlink()
        machine.start()
    for machine in (second, third):
        wait_until_ready(machine.directory)
    warning = "may have removed this machine"
    wait_until(lambda: warning in " ".join(second.run("status")[1].split()), 120)
    first.start()
    wait_until_ready(first.directory)
    for machine in (second, third):
        assert_stops_as_removed(machine)

    assert second.run("gateways", "leave")[0] == 0
    second.set_up("join", first.invite())
    assert states(first) == {"gw-1": "active", "gw-2": "active"}


def test_abandoned_join_is_cleaned_up(tmp_path: Path) -> None:
    with (
        InstalledMachine(tmp_path, env={"PYTHONPATH": str(tmp_path)}) as first,
        InstalledMachine(tmp_path, "gw-2", address="127.0.0.2") as second,
    ):
        short_timeout = patch_at_startup(
            tmp_path,
            "from smartgw.features.gateways import changes\nchanges.JOIN_TIMEOUT_SECONDS = 2\n",
        )
        first.init("--cluster", "east")
        first.api.put("/api/v3/apps/shop", {})
        key = first.directory.cluster_key.read_text()
        encryption_key = first.directory.encryption_key.read_text()
        command = ["join", first.invite(), "--cluster", "west", "--pin", *second.options]
        kill_after("smartgw.features.gateways.local.directory:MachineDirectory:save", 1, command)
        assert second.directory.encryption_key.read_text() == encryption_key
        wait_until(lambda: states(first) == {"gw-1": "active"})
        wait_until(lambda: first.directory.encryption_key.read_text() != encryption_key, 240)
        wait_until(lambda: not first.membership.rotating, 240)
        assert [cluster.id for cluster in first.membership.clusters] == ["east"]
        assert apps(first) == {"shop": None}

        short_timeout.unlink()
        first.stop()
        first.start()
        wait_until_ready(first.directory)
        second.set_up("join", first.invite())
        assert states(second) == {"gw-1": "active", "gw-2": "active"}
        assert second.directory.cluster_key.read_text() == key


def test_a_join_that_keeps_failing_is_ended(tmp_path: Path) -> None:
    with (
        InstalledMachine(tmp_path, env={"PYTHONPATH": str(tmp_path)}) as first,
        InstalledMachine(tmp_path, "gw-2", address="127.0.0.2") as second,
    ):
        patch_at_startup(
            tmp_path,
            "from smartgw.machine.supervisor.nats import move, step\n"
            "move.STAGE_TIMEOUT = 5\n"
            "step.GROW_RETRY_SECONDS = 1\n"
            # NATS refuses a route between servers with different cluster names.
            "from smartgw.machine.supervisor.nats import server\n"
            "server.cluster_name = lambda layout: 'other'\n",
        )
        first.init()
        code, _, errors = run("join", first.invite(), *second.options, timeout=120)
        assert code != 0
        assert "could not finish joining" in errors
        wait_until(lambda: states(first) == {"gw-1": "active"})
        first.api.put("/api/v3/apps/shop", {})


def test_last_machine_of_a_cluster_leaves(machines: list[InstalledMachine]) -> None:
    first, second, _ = machines
    app = next(name for n in count() if owner(name := f"a{n}", ("east", "west")) == "west")
    second.set_up("join", first.invite(), "--cluster", "west")
    first.api.put(f"/api/v3/apps/{app}?wait=10", {})

    wait_until(lambda: f"{app}: west -> east" in second.run("gateways", "leave")[2])
    assert f"owns 1 app: {app}" in second.run("gateways", "leave", "--pin")[2]
    assert second.api.request("GET", "/readyz").status == 200
    leave(second, "--rebalance")
    wait_until(lambda: listed_clusters(first) == ["east"])
    assert states(first) == {"gw-1": "active"}
