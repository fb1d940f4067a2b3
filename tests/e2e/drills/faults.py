"""Injects gateway, host and network faults into three clusters under load (contract 5).

`python -m tests.e2e.drills.faults [--requests 10000] [--seed 1]` reports request durations relative
to the deadline and prints its result last. It fails if a write ran twice or outside the app's owner
cluster, a request took two hops, an address outside the directory was contacted, a caller was
misinformed about how much of its request had been sent, or a request exceeded its deadline by more
than 250 ms.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.faulty_networks import FaultyFederation
from tests.support.gateway import wait_until
from tests.support.upstreams import Connection, Request, Script

DEADLINE = 2.0
DEADLINE_SLACK = 0.25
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
    seconds: float = 0.0


@dataclass
class Drill:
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
            begun = time.monotonic()
            with contextlib.suppress(OSError, EOFError, TimeoutError):
                await asyncio.wait_for(self._send_request(outcome, address, canary), DEADLINE + 5)
            outcome.seconds = time.monotonic() - begun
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
        """Return one line for each contract violation."""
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

    def logged(self) -> list[dict[str, Any]]:
        """Return each request's log entry from its entry gateway, slowest last."""
        found = []
        for item in self.clusters.gateways:
            for line in (self.clusters.folder / f"{item}.log").read_text().splitlines():
                entry = json.loads(line)
                if entry["from_cluster"] is None and entry["uri"].startswith("/n/"):
                    found.append(entry)
        return sorted(found, key=lambda entry: entry["duration_ms"])


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("faults", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--requests", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args(argv)
    with tempfile.TemporaryDirectory() as folder, _canary() as (canary, called):
        ids = ("c1", "c2", "c3")
        settings: dict[str, Any] = {
            "timeouts": {"response_headers": DEADLINE},
            "upstream": {"connect_timeout": 0.4, "challenge_timeout": 0.6},
            "rate_limits": {"requests": 1_000_000},
            **{item: {"log": {"access": f"{folder}/{item}.log"}} for item in ids},
        }
        with FaultyFederation(Path(folder), ids, settings=settings) as clusters:
            drill = Drill(clusters, random.Random(args.seed))
            drill.apps = {clusters.app(owner): owner for owner in ids for _ in range(3)}
            for app in drill.apps:
                for item in ids:
                    clusters.host(item, app, drill.host(item))
            breaking = threading.Thread(target=drill.break_wires)
            breaking.start()
            numbers = list(range(args.requests))
            try:
                asyncio.run(_load(drill, numbers, canary))
            finally:
                drill.stopping.set()
                breaking.join()
            wait_until(
                lambda: len(drill.logged()) >= args.requests * 0.99, description="the log written"
            )
            return _report(drill, len(called))


async def _load(drill: Drill, numbers: list[int], canary: int) -> None:
    await asyncio.gather(*(drill.client(numbers, canary) for _ in range(CLIENTS)))


@contextlib.contextmanager
def _canary() -> Any:
    """Run a listener that must never be contacted, and yield its port and connections."""
    called: list[object] = []
    with socket.create_server(("127.0.0.1", 0)) as listening:

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    called.append(listening.accept())

        threading.Thread(target=accept, daemon=True).start()
        yield listening.getsockname()[1], called


def _report(drill: Drill, called: int) -> int:
    statuses = Counter((o.method in READS, o.status) for o in drill.outcomes)
    for read, name in ((True, "reads"), (False, "writes")):
        print(
            f"{name}: "
            f"{ ({s: n for (is_read, s), n in sorted(statuses.items()) if is_read is read}) }"
        )
    entries = drill.logged()
    seconds = [entry["duration_ms"] / 1000 for entry in entries]
    percentiles = ", ".join(f"p{p} {seconds[len(seconds) * p // 100]:.3f}" for p in (50, 90, 99))
    slowest = max(outcome.seconds for outcome in drill.outcomes)
    print(
        f"seconds, deadline {DEADLINE}: {percentiles}, most {seconds[-1]:.3f} (clients: "
        f"{slowest:.3f})"
    )
    faults = drill.violations()
    late = sum(item > DEADLINE + DEADLINE_SLACK for item in seconds)
    for fault in [*faults[:20], *map(str, entries[len(entries) - late :][:20])]:
        print(fault)
    print(
        f"{len(drill.outcomes)} requests: {len(faults)} faults, {late} later than "
        f"{DEADLINE + DEADLINE_SLACK:g} s, most {seconds[-1]:.3f} s, {called} connections to an "
        "unverified address"
    )
    return 1 if faults or late or called else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
