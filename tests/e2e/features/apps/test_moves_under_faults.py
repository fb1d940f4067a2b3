"""Moves an app back and forth between two clusters under load.

Clients send numbered writes and reads through three gateways. Each cluster has a sidecar host and a
tunnel host with write guards. Most moves lose a gateway or the command midway. The checker then
compares what the clients saw with the apps' own logs.
"""

import itertools
import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import Connection, Upstream
from tests.support.clients.raw_http import InvalidResponse
from tests.support.clients.raw_peer import entry, write_list
from tests.support.clusters.faulty_networks import FaultyRelay
from tests.support.clusters.move_history import (
    AppliedWrite,
    History,
    Move,
    Outage,
    Request,
    Span,
    violations,
)
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Sidecar,
    seed_file,
    wait_until,
)
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, Server
from tests.support.state.state_stores import BUCKET

pytestmark = pytest.mark.slow

APP = "ledger"
HOSTNAME = f"{APP}.{BASE_DOMAIN}"
EAST = "east"
WEST = "west"
WORKERS = {"east-1": 1, "east-2": 2, "west-1": 1}
"""The gateways, with their numbers of workers."""
CONTROL = "east-1"
"""The gateway that commands call. It never fails."""
THINK_SECONDS = 0.2
MAX_SLOW_WRITE_SECONDS = 0.8
OBSERVE_SECONDS = 1.0
"""How long a hold or a fault is left in place, so that every client sends several requests."""


class Ledger:
    """The app. It logs each write that it commits, whether or not the response is delivered.

    `POST /NUMBER/SECONDS` takes that long to commit, and `POST /NUMBER/gated` waits for `gate`.
    """

    def __init__(self, log: list[AppliedWrite]) -> None:
        self.gate = threading.Event()
        self.gated_write_arrived = threading.Event()
        self._log = log

    def serve(self, cluster_id: str, host: str, connection: Connection) -> None:
        while True:
            request = connection.request()
            if request.method == "POST":
                began = time.monotonic()
                _, number, duration = request.raw_target.decode().split("/")
                if duration == "gated":
                    self.gated_write_arrived.set()
                    self.gate.wait(WAIT_TIMEOUT)
                else:
                    time.sleep(float(duration))
                span = Span(began, time.monotonic())
                self._log.append(AppliedWrite(int(number), cluster_id, host, span))
            connection.reply()


class GuardedSidecar(Sidecar):
    """A sidecar whose write guard queries the gateways of its cluster."""

    def command(self) -> list[str]:
        command = super().command()
        # The gateway that gets cut off comes first, so that the guard meets its stale answers.
        for gateway in reversed(self.cluster.gateways):
            command += ["--gateway", f"http://127.0.0.1:{gateway.internal_port}"]
        return command


class Installation(ExitStack):
    """Two clusters. Each gateway reaches NATS through its own relay."""

    def __init__(self, folder: Path, ledger: Ledger) -> None:
        super().__init__()
        self.gateways: dict[str, Gateway] = {}
        self.relays: dict[str, FaultyRelay] = {}
        self._folder = folder
        self._ledger = ledger

    def start(self) -> None:
        nats = self.enter_context(Nats(jetstream=True))
        clusters = [Cluster(cluster_id, nats) for cluster_id in (EAST, WEST)]
        entries = []
        for cluster in clusters:
            self.callback(cluster.stop)
            names = [name for name in WORKERS if name.startswith(cluster.cluster_id)]
            cluster.gateways = [self._create_gateway(cluster, name) for name in names]
            entries.append(entry(cluster.cluster_id, *map(_url, cluster.gateways)))
        write_list(self._folder / "clusters.json", *entries)
        for gateway in self.gateways.values():
            gateway.spawn()
        for gateway in self.gateways.values():
            gateway.wait_ready()
        app = {"owner": EAST}
        status, body = self.gateways[CONTROL].internal(f"/api/v3/apps/{APP}", "PUT", app)
        assert status == 201, body
        for cluster in clusters:
            self._start_hosts(cluster)

    def _create_gateway(self, cluster: Cluster, name: str) -> Gateway:
        relay = FaultyRelay(("127.0.0.1", cluster.nats.port))
        self.callback(relay.close)
        seed = seed_file(self._folder / f"{name}.seed", f"cluster {cluster.cluster_id}")
        settings = {
            "gateway": name,
            "nats": {"servers": [f"nats://127.0.0.1:{relay.port}"]},
            "peers": {"file": str(self._folder / "clusters.json")},
            "identity": {"seed_file": str(seed)},
            # A restarted gateway finds an outdated owner in its snapshot.
            "state": {"bucket": BUCKET, "dir": str(self._folder / name)},
            "processes": {"workers": WORKERS[name]},
            "upstream": {"restart_timeout": 10.0},
        }
        gateway = Gateway(cluster, settings)
        self.relays[name] = relay
        self.gateways[name] = gateway
        return gateway

    def _start_hosts(self, cluster: Cluster) -> None:
        first_url, *other_urls = map(_url, cluster.gateways)
        for kind in ("sidecar", "tunnel"):
            name = f"{cluster.cluster_id}-{kind}"
            app = Upstream(partial(self._ledger.serve, cluster.cluster_id, name))
            self.callback(app.close)
            host_id = cluster.new_host_id()
            host: Server
            if kind == "sidecar":
                host = GuardedSidecar(cluster, host_id, [APP], app.port, raw=False)
            else:
                options = [f"--tunnel={url}" for url in other_urls]
                host = TunnelHostProcess(cluster, APP, host_id, app.port, first_url, *options)
            self.enter_context(host)

    def all_connected(self) -> bool:
        """Return whether every gateway acknowledges a change to another app."""
        path = "/api/v3/apps/marker?wait=5"
        app = {"labels": {"time": str(time.time_ns())}}
        status, body = self.gateways[CONTROL].internal(path, "PUT", app)
        assert status in (200, 201, 202), body
        return len(json.loads(body)["acked"]) == len(self.gateways)

    def has_saved_hosts(self, gateway: str) -> bool:
        """Return whether a gateway's snapshot, which is written periodically, lists the app."""
        snapshot = self._folder / gateway / "snapshot"
        return snapshot.exists() and APP.encode() in snapshot.read_bytes()

    def record(self) -> dict[str, Any]:
        """Return the app's record."""
        status, body = self.gateways[CONTROL].internal(f"/api/v3/apps/{APP}")
        assert status == 200, body
        record: dict[str, Any] = json.loads(body)
        return record


def _url(gateway: Gateway) -> str:
    return f"http://127.0.0.1:{gateway.port}"


class Clients:
    """A reader and a writer for each gateway, and one client that sends slow writes to all."""

    def __init__(self, gateways: dict[str, Gateway], history: History) -> None:
        self._gateways = gateways
        self._history = history
        self._numbers = itertools.count(1)
        self._stopped = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        actions: list[Callable[[], None]] = [self._write_slowly]
        for name in self._gateways:
            actions += [partial(self._read, name), partial(self.write, name)]
        threads = [threading.Thread(target=self._repeat, args=(action,)) for action in actions]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            for thread in threads:
                thread.join()

    def write(self, gateway: str, duration: str = "0") -> None:
        self._history.writes.append(self._send(gateway, "POST", duration))

    def wait_for_writes(self) -> None:
        """Wait until every gateway has acknowledged a new write."""
        writes = self._history.writes
        count = len(writes)
        since = time.monotonic()

        def acknowledged_by() -> set[str]:
            recent = (write for write in writes[count:] if write.span.began > since)
            return {write.gateway for write in recent if write.status == 200}

        wait_until(
            lambda: acknowledged_by() == set(self._gateways),
            description=lambda: f"writes through every gateway: {writes[-6:]}",
        )

    def _read(self, gateway: str) -> None:
        self._history.reads.append(self._send(gateway, "GET", "0"))

    def _write_slowly(self) -> None:
        seconds = random.uniform(0.1, MAX_SLOW_WRITE_SECONDS)
        self.write(random.choice([*self._gateways]), f"{seconds:.2f}")

    def _repeat(self, action: Callable[[], None]) -> None:
        while not self._stopped.wait(THINK_SECONDS * random.uniform(0.5, 1.5)):
            action()

    def _send(self, gateway: str, method: str, duration: str) -> Request:
        number = next(self._numbers)
        began = time.monotonic()
        try:
            response = self._gateways[gateway].request(HOSTNAME, f"/{number}/{duration}", method)
        except (OSError, InvalidResponse) as error:
            return Request(number, gateway, Span(began, time.monotonic()), 0, detail=repr(error))
        sent = response.header("x-smartgw-request-sent")
        return Request(
            number=number,
            gateway=gateway,
            span=Span(began, time.monotonic()),
            status=response.status if response.complete else 0,
            unsent=sent == "none" or (not sent and response.status in (421, 503)),
            detail="" if response.status == 200 else response.body.decode(errors="replace"),
        )


class Operator:
    """Moves the app. Each scenario ends with the app in the other cluster."""

    def __init__(
        self, installation: Installation, ledger: Ledger, clients: Clients, history: History
    ) -> None:
        self._installation = installation
        self._ledger = ledger
        self._clients = clients
        self._history = history
        self._owner = history.first_owner
        self._began = 0.0

    @property
    def _target(self) -> str:
        return WEST if self._owner == EAST else EAST

    def run(self, scenario: Callable[[Operator], None]) -> None:
        """Run a scenario, and wait until writes succeed through every gateway again."""
        moves = len(self._history.moves)
        self._began = time.monotonic()
        scenario(self)
        assert len(self._history.moves) == moves + 1
        self._clients.wait_for_writes()

    # ---- scenarios ----

    def plain(self) -> None:
        self._complete(self._start())

    def held(self) -> None:
        _wait_for_success(self._start("--hold"))
        began = time.monotonic()
        time.sleep(OBSERVE_SECONDS)
        self._history.holds.append(Span(began, time.monotonic()))
        self.plain()

    def resumed(self) -> None:
        self._kill_command_midway()
        self.plain()

    def aborted(self) -> None:
        self._kill_command_midway()
        _wait_for_success(self._start("--abort"))
        self._expect(owner=self._owner, moving_to=None)
        self._clients.wait_for_writes()
        self._began = time.monotonic()
        self.plain()

    def killed(self, gateway: str) -> None:
        """Kill a gateway while the move waits for a write, and restart the gateway."""
        with ExitStack() as fault:
            with self._midway() as command:
                fault.enter_context(self._down(gateway))
            time.sleep(OBSERVE_SECONDS)
        if command.wait(WAIT_TIMEOUT):
            # The target's only gateway died after it had confirmed, so the switch was refused.
            errors = command.communicate()[1]
            assert gateway.startswith(self._target), errors
            assert "Writes stay paused" in errors, errors
            self._expect(owner=self._owner, moving_to=self._target)
            command = self._start()
        self._complete(command)

    def cut_off(self, gateway: str) -> None:
        """Cut a gateway off while the move waits for a write, and reconnect the gateway."""
        with ExitStack() as fault:
            with self._midway() as command:
                fault.enter_context(self._without_nats(gateway))
            time.sleep(OBSERVE_SECONDS)
        self._complete(command)

    def unaware(self, gateway: str) -> None:
        """Cut a gateway off just before the move, which must wait for that gateway."""
        with self._without_nats(gateway):
            command = self._start()
            self._wait_until_moving(command)
            time.sleep(2 * OBSERVE_SECONDS)
            self._expect(owner=self._owner, moving_to=self._target)
        self._complete(command)

    def unreachable(self, gateway: str) -> None:
        """Cut off the only gateway of a cluster. A move to that cluster must be refused."""
        if not gateway.startswith(self._target):
            self.unaware(gateway)
            return
        with self._without_nats(gateway):
            errors = self._start().communicate(WAIT_TIMEOUT)[1]
            assert f'no gateway in cluster "{self._target}" responded' in errors, errors
            self._expect(owner=self._owner, moving_to=None)
        self.plain()

    def forced(self, gateway: str) -> None:
        """Move without a gateway that is cut off and keeps sending writes to the old owner."""
        with self._without_nats(gateway):
            self._complete(self._start("--force"))
            time.sleep(2 * OBSERVE_SECONDS)

    def outdated(self, gateway: str) -> None:
        """Move without a dead gateway, which then starts from its snapshot, without NATS."""
        wait_until(partial(self._installation.has_saved_hosts, gateway))
        with self._without_nats(gateway):
            with self._down(gateway):
                self._complete(self._start("--force"))
            time.sleep(2 * OBSERVE_SECONDS)

    # ---- commands ----

    def _start(self, *options: str) -> Program:
        endpoint = f"127.0.0.1:{self._installation.gateways[CONTROL].internal_port}"
        target = () if "--abort" in options else ("--to", self._target)
        return Program([*SMARTGW, "apps", "move", APP, *target, *options, "--endpoint", endpoint])

    def _complete(self, command: Program) -> None:
        _wait_for_success(command)
        self._history.moves.append(Move(self._target, Span(self._began, time.monotonic())))
        self._owner = self._target
        self._expect(owner=self._owner, moving_to=None)

    def _expect(self, *, owner: str, moving_to: str | None) -> None:
        record = self._installation.record()
        assert (record["owner"], record["moving_to"]) == (owner, moving_to), record

    def _wait_until_moving(self, command: Program) -> None:
        wait_until(lambda: self._installation.record()["moving_to"] or command.poll() is not None)
        assert command.poll() is None, command.communicate()

    @contextmanager
    def _midway(self) -> Iterator[Program]:
        """Start a move that cannot finish during the block, because a write is in flight."""
        self._ledger.gate.clear()
        self._ledger.gated_write_arrived.clear()
        writer = threading.Thread(target=self._clients.write, args=(CONTROL, "gated"))
        writer.start()
        try:
            assert self._ledger.gated_write_arrived.wait(WAIT_TIMEOUT), "the write did not arrive"
            command = self._start()
            self._wait_until_moving(command)
            time.sleep(random.uniform(0, OBSERVE_SECONDS))
            self._expect(owner=self._owner, moving_to=self._target)
            yield command
        finally:
            self._ledger.gate.set()
            writer.join()

    # ---- faults ----

    def _kill_command_midway(self) -> None:
        with self._midway() as command:
            command.kill()
            command.communicate()

    @contextmanager
    def _down(self, name: str) -> Iterator[None]:
        gateway = self._installation.gateways[name]
        began = time.monotonic()
        gateway.kill()
        yield
        gateway.start()
        self._history.outages.append(Outage(name, Span(began, time.monotonic())))

    @contextmanager
    def _without_nats(self, name: str) -> Iterator[None]:
        """Silently discard a gateway's NATS traffic. It still reaches its hosts and peers."""
        relay = self._installation.relays[name]
        began = time.monotonic()
        relay.set("hang")
        yield
        relay.set("reset")
        relay.set("pass")
        wait_until(self._installation.all_connected)
        self._history.outages.append(Outage(name, Span(began, time.monotonic())))


def _wait_for_success(command: Program) -> None:
    output, errors = command.communicate(WAIT_TIMEOUT)
    assert command.returncode == 0, f"apps move exited with {command.returncode}:\n{output}{errors}"


SCENARIOS: dict[str, Callable[[Operator], None]] = {
    "held": Operator.held,
    "resumed": Operator.resumed,
    "aborted": Operator.aborted,
    "killed-east": partial(Operator.killed, gateway="east-2"),
    "killed-west": partial(Operator.killed, gateway="west-1"),
    "cut-off-east": partial(Operator.cut_off, gateway="east-2"),
    "unaware-east": partial(Operator.unaware, gateway="east-2"),
    "unreachable-west": partial(Operator.unreachable, gateway="west-1"),
    "forced-east": partial(Operator.forced, gateway="east-2"),
    "outdated-east": partial(Operator.outdated, gateway="east-2"),
    "plain": Operator.plain,
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_no_write_is_lost_or_applied_twice(tmp_path: Path, name: str) -> None:
    history = History(first_owner=EAST)
    ledger = Ledger(history.applied)
    with Installation(tmp_path, ledger) as installation:
        installation.start()
        clients = Clients(installation.gateways, history)
        operator = Operator(installation, ledger, clients, history)
        with clients.running():
            clients.wait_for_writes()
            for target in (WEST, EAST):
                operator.run(SCENARIOS[name])
                assert installation.record()["owner"] == target
    assert violations(history) == []
