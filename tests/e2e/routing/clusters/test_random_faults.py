"""Random host and network faults in three clusters under load."""

import asyncio
import contextlib
import random
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import Connection, Request, Script
from tests.support.clusters.faulty_networks import FaultyFederation
from tests.support.plugins.searches import Search
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.slow

DEADLINE = 2.0
REQUESTS = 2_000
CLIENTS = 40
METHODS = ("GET", "GET", "GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE", "PURGE")
READS = ("GET", "HEAD", "OPTIONS")
# Network failure modes, chosen at random.
MODES = ("refuse", "reset", "hang", "drop", "mute", "die")
# Host faults per 1,000 requests. All other requests get a normal response.
FAULTS = {"early": 30, "late": 30, "half": 20, "hang": 8, "slow": 60, "500": 30, "then close": 60}
_SENT_LEVELS = {"none": 0, "partial": 1, "full": 1}


@dataclass
class Outcome:
    """One request as its client saw it."""

    number: int
    method: str
    app: str
    status: int = 0
    sent: str = ""


@dataclass
class FaultScenario:
    """The clusters under test and the observations for each request."""

    clusters: FaultyFederation
    rng: random.Random
    apps: dict[str, str] = field(default_factory=dict)
    outcomes: list[Outcome] = field(default_factory=list)
    # request number -> (cluster, whether it was complete, number of gateways passed)
    arrivals: dict[int, list[tuple[str, bool, int]]] = field(default_factory=dict)
    stopping: threading.Event = field(default_factory=threading.Event)
    lock: threading.Lock = field(default_factory=threading.Lock)

    # ---- hosts ----

    def host(self, cluster: str) -> Script:
        """Return the script that a cluster's hosts run."""

        def script(connection: Connection) -> None:
            while True:
                request = connection.head()
                self._serve(cluster, connection, request)

        return script

    def _serve(self, cluster: str, connection: Connection, request: Request) -> None:
        if request.raw_target == b"/probe-request":
            connection.read_body(request)
            connection.reply()
            return
        number = int(request.raw_target.split(b"?")[0][3:])
        fault = self._fault()
        if fault == "early":
            self._record_arrival(number, cluster, request, complete=False)
            connection.reset()
            raise EOFError
        connection.read_body(request)
        self._record_arrival(number, cluster, request, complete=True)
        if fault == "late":
            connection.reset()
            raise EOFError
        if fault == "half":
            connection.send(b"HTTP/1.1 200 OK\r\nConte")
            connection.reset()
            raise EOFError
        if fault == "hang":
            time.sleep(DEADLINE + 1)
        elif fault == "slow":
            time.sleep(0.05 + self.rng.random() * 0.2)
        body = b"" if request.method == "HEAD" else b"done"
        connection.reply(body, "500 Oops" if fault == "500" else "200 OK")
        if fault == "then close":
            connection.close()
            raise EOFError

    def _fault(self) -> str:
        drawn = self.rng.randrange(1000)
        for name, share in FAULTS.items():
            drawn -= share
            if drawn < 0:
                return name
        return ""

    def _record_arrival(
        self, number: int, cluster: str, request: Request, *, complete: bool
    ) -> None:
        hops = sum(value.count(b"1.1 c") for value in request.header_values("via"))
        with self.lock:
            self.arrivals.setdefault(number, []).append((cluster, complete, hops))

    # ---- network faults ----

    def break_wires(self) -> None:
        """Briefly break one network path at a time, in a random way."""
        while not self.stopping.wait(0.05 + self.rng.random() * 0.4):
            wire = self.clusters.relays[self.rng.choice(list(self.clusters.relays))]
            wire.set(self.rng.choice(MODES))
            self.stopping.wait(0.05 + self.rng.random() * 0.5)
            wire.set("pass")

    # ---- clients ----

    async def client(self, numbers: list[int], canary: int) -> None:
        """Send requests sequentially until none are left."""
        while numbers:
            number = numbers.pop()
            app = self.rng.choice(list(self.apps))
            method = self.rng.choice(METHODS)
            outcome = Outcome(number, method, app)
            address = self.rng.choice(list(self.clusters.gateways.values())).public
            with contextlib.suppress(OSError, EOFError, TimeoutError):
                async with asyncio.timeout(WAIT_TIMEOUT):
                    await self._send_request(outcome, address, canary)
            self.outcomes.append(outcome)

    async def _send_request(self, outcome: Outcome, address: tuple[str, int], canary: int) -> None:
        reader, writer = await asyncio.open_connection(*address)
        try:
            evil = f"127.0.0.1:{canary}"
            body = b"" if outcome.method in ("GET", "HEAD", "OPTIONS") else b"x" * 300
            head = (
                f"{outcome.method} /n/{outcome.number}?url=http://{evil}/&gateway={evil} HTTP/1.1",
                f"Host: {self.clusters.hostname(outcome.app)}",
                *(f"X-Forwarded-Host: {evil}", f"Forwarded: for={evil};host={evil}"),
                *(f"X-Smartgw-Forward: http://{evil}", f"X-Smartgw-Owner: {evil}; epoch=0"),
                *(f"X-Failover-Cluster: {evil}", f"X-Original-Host: {evil}", f"Via: 1.1 {evil}"),
                *(f"Origin: http://{evil}", f"Referer: http://{evil}/"),
                f"Content-Length: {len(body)}\r\n\r\n",
            )
            writer.write("\r\n".join(head).encode() + body)
            lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
            outcome.status = int(lines[0].split()[1])
            headers = {k.lower(): v for k, _, v in (line.partition(": ") for line in lines[1:])}
            outcome.sent = headers.get("x-smartgw-request-sent", "")
        finally:
            writer.close()

    # ---- invariants ----

    def violations(self) -> list[str]:
        """Return one line for each broken guarantee."""
        found = []
        for outcome in self.outcomes:
            request_arrivals = self.arrivals.get(outcome.number, [])
            name = f"{outcome.method} /n/{outcome.number} ({outcome.status})"
            if any(hops > 2 for _, _, hops in request_arrivals):
                found.append(f"{name}: more than one hop: {request_arrivals}")
            if outcome.method in READS:
                continue
            if len(request_arrivals) > 1:
                found.append(f"{name}: {len(request_arrivals)} times: {request_arrivals}")
            if any(cluster != self.apps[outcome.app] for cluster, _, _ in request_arrivals):
                found.append(
                    f"{name}: done by {request_arrivals}, owned by {self.apps[outcome.app]}"
                )
            if outcome.status in (502, 504) and len(request_arrivals) > _SENT_LEVELS[outcome.sent]:
                found.append(f"{name}: said sent={outcome.sent}, came {request_arrivals}")
            if outcome.status == 200 and not any(complete for _, complete, _ in request_arrivals):
                found.append(f"{name}: answered, and never came")
        return found


async def _load(scenario: FaultScenario, numbers: list[int], canary: int) -> None:
    await asyncio.gather(*(scenario.client(numbers, canary) for _ in range(CLIENTS)))


@contextlib.contextmanager
def _canary() -> Iterator[tuple[int, list[object]]]:
    """Run a listener that must never be contacted, and yield its port and connections."""
    called: list[object] = []
    with socket.create_server(("127.0.0.1", 0)) as listening:

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    called.append(listening.accept())

        threading.Thread(target=accept, daemon=True).start()
        yield listening.getsockname()[1], called


@pytest.mark.search
def test_failover_is_safe_under_random_faults(tmp_path: Path, search: Search) -> None:
    """Writes run at most once and only in the owner cluster, no request takes two hops, errors
    report correctly whether a write was sent, and no address outside the directory is contacted.
    """
    with _canary() as (canary, called):
        ids = ("c1", "c2", "c3")
        settings: dict[str, Any] = {
            "timeouts": {"response_headers": DEADLINE},
            "upstream": {"connect_timeout": 0.4, "challenge_timeout": 0.6},
            "rate_limits": {"requests": 1_000_000},
        }
        with FaultyFederation(tmp_path, ids, settings=settings) as clusters:
            scenario = FaultScenario(clusters, random.Random(search.seed))
            scenario.apps = {clusters.app(owner): owner for owner in ids for _ in range(3)}
            for app in scenario.apps:
                for item in ids:
                    clusters.host(item, app, scenario.host(item))
            breaking = threading.Thread(target=scenario.break_wires)
            breaking.start()
            numbers = list(range(REQUESTS))
            try:
                asyncio.run(_load(scenario, numbers, canary))
            finally:
                scenario.stopping.set()
                breaking.join()
    assert scenario.violations() == []
    assert called == []
    statuses = {outcome.status for outcome in scenario.outcomes if outcome.method not in READS}
    assert statuses >= {200, 502}
