"""Checks for resource leaks under host churn, aborted requests and WebSocket traffic.

`python -m tests.e2e.drills.soak [--minutes 30] [--rate 200] [--workers 1] [--short]` samples
memory, file descriptors, tasks and connections, and checks what remains after all activity stops.
It prints its result last, and exits with 1 if memory grows by 1 MB or more per 10 minutes, another
resource grows, or a request is lost.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from statistics import linear_regression, median

from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Host
from tests.support.paced_load import PacedTraffic, Phase
from tests.support.raw_http import InvalidResponse
from tests.support.resources import MIB, descriptors, metrics, resident
from tests.support.upstreams import HANDSHAKE, Connection, accept_websocket

MAX_MEMORY_SLOPE = 1.0
"""The maximum memory growth in MB per 10 minutes."""
_LARGE = b"x" * MIB
_HOSTS = 12
_HOST_SECONDS = 24.0


@dataclass(frozen=True, slots=True)
class Sample:
    """A gateway's resource usage. Memory is in MiB and the other fields are counts."""

    memory: float
    descriptors: float
    tasks: float
    connections: float
    upstream_connections: float
    relays: float
    in_flight: float


NAMES = ("memory", "descriptors", "tasks", "connections", "upstream", "relays", "in flight")


def sample(gateway: Gateway) -> Sample:
    """Take one sample of the gateway's resource usage."""
    now = metrics(gateway)
    return Sample(
        resident(gateway) / MIB,
        descriptors(gateway),
        now["smartgw_asyncio_tasks"],
        now["smartgw_connections"],
        now["smartgw_upstream_connections"],
        now["smartgw_upgraded_connections"],
        now["smartgw_requests_in_flight"],
    )


def app(connection: Connection) -> None:
    """Echo WebSocket messages, and send slow or large responses on request."""
    while True:
        request = connection.head()
        if request.header_values("upgrade"):
            accept_websocket(connection, request)
            while True:
                connection.send(bytes(connection.buffer))
                connection.buffer.clear()
                connection.receive()
        connection.read_body(request)
        if request.raw_target == b"/slow":
            time.sleep(0.3)
        connection.reply(_LARGE if request.raw_target == b"/large" else b"ok")


class Workload:
    """Generates host churn and client traffic in threads until `stop` is called."""

    def __init__(self, cluster: Cluster, gateway: Gateway) -> None:
        self._cluster = cluster
        self._gateway = gateway
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._hosts: list[Host] = []
        self._ids = itertools.cycle([cluster.new_host_id() for _ in range(3 * _HOSTS)])
        self.counts = {"hosts": 0, "aborts": 0, "websockets": 0, "visits": 0}
        self.errors: list[str] = []
        self._threads = [
            threading.Thread(target=self._run, args=(action, wait))
            for action, wait in (
                (self._replace_host, _HOST_SECONDS / _HOSTS),
                (self._abort, 0.2),
                (self._websocket, 0.25),
                (self._visit, 0.2),
            )
        ]
        for _ in range(_HOSTS):
            self._add_host()
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop all threads and hosts."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        for host in self._hosts:
            self._remove_host(host)

    def _run(self, action: Callable[[], None], wait: float) -> None:
        while not self._stopping.wait(wait * random.uniform(0.5, 1.5)):
            try:
                action()
            except (OSError, InvalidResponse) as error:
                self.errors.append(f"{action.__name__}: {error!r}")

    def _add_host(self) -> None:
        new = self._cluster.new_app("soak")
        host = self._cluster.host(app, new, wait=False, host_id=next(self._ids))
        self.counts["hosts"] += 1
        with self._lock:
            self._hosts.append(host)

    def _replace_host(self) -> None:
        self._add_host()
        with self._lock:
            host = self._hosts.pop(0)
        self._remove_host(host)

    def _remove_host(self, host: Host) -> None:
        """Remove a host, alternating between a graceful exit and a crash."""
        if self.counts["hosts"] % 2:
            host.stop()
        else:
            self._cluster.heartbeating.discard(host)
            host.upstream.close()
        self._cluster.hosts.remove(host)

    def _random_hostname(self) -> str:
        with self._lock:
            # Skip the host that is removed next and the one that was just added.
            return random.choice(self._hosts[2:-2]).hostname

    def _visit(self) -> None:
        """Send a normal request, which must succeed."""
        self.counts["visits"] += 1
        target = random.choice(("/", "/slow", "/large"))
        answer = self._gateway.request(self._random_hostname(), target)
        if answer.status != 200 or not answer.complete:
            self.errors.append(f"visit: {answer.head[:60]!r}")

    def _abort(self) -> None:
        """Disconnect in the middle of an exchange."""
        self.counts["aborts"] += 1
        host = self._random_hostname()
        action = random.choice(
            (
                f"GET / HTTP/1.1\r\nHost: {host}\r\n",
                f"GET /slow HTTP/1.1\r\nHost: {host}\r\n\r\n",
                f"GET /large HTTP/1.1\r\nHost: {host}\r\n\r\n",
                f"POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: 90000\r\n\r\n{'x' * 70000}",
                f"POST / HTTP/1.1\r\nHost: {host}\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhe",
                f"GET / HTTP/1.1\r\nHost: nobody.{BASE_DOMAIN}\r\n\r\n",
            )
        )
        client = self._gateway.downstream(receive_buffer=4096)
        client.send(action.encode())
        time.sleep(random.uniform(0.0, 0.1))
        if random.random() < 0.5:
            client.reset()
        else:
            client.close()

    def _websocket(self) -> None:
        """Open an echoing WebSocket and close it in one of several ways."""
        self.counts["websockets"] += 1
        client = self._gateway.downstream()
        client.send(HANDSHAKE.format(hostname=self._random_hostname()).encode())
        while b"\r\n\r\n" not in client.buffer:
            if not client.receive():
                self.errors.append("websocket: no handshake")
                client.close()
                return
        size = random.choice((10, 5_000))
        client.buffer.clear()
        client.send(b"y" * size)
        while len(client.buffer) < size and client.receive():
            pass
        if len(client.buffer) != size:
            self.errors.append("websocket: echo")
        if random.random() < 0.5:
            client.reset()
        else:
            client.close()


@dataclass(frozen=True, slots=True)
class Outcome:
    """The memory growth in MB per 10 minutes, the traffic results, and any failures."""

    slope: float
    phase: Phase
    failures: list[str]


def find_leaks(samples: Sequence[tuple[float, Sample]], first: Sample, last: Sample) -> list[str]:
    """Return the resources that grew. `first` and `last` are sampled before and after the load."""
    failures = []
    third = max(1, len(samples) // 3)
    for number, name in enumerate(NAMES[1:], 1):
        early = median(astuple(reading)[number] for _, reading in samples[:third])
        late = median(astuple(reading)[number] for _, reading in samples[-third:])
        if late > early * 1.1 + 5:
            failures.append(f"{name} rose from {early:g} to {late:g}")
        before, after = astuple(first)[number], astuple(last)[number]
        if after > before + 2:
            failures.append(f"{name}: {before:g} before, {after:g} left behind")
    return failures


def slope(samples: Sequence[tuple[float, Sample]]) -> float:
    """Return the memory growth in MB per 10 minutes, using a least-squares fit."""
    timestamps = [seconds for seconds, _ in samples]
    found = linear_regression(timestamps, [reading.memory for _, reading in samples])
    return found.slope * 600 * MIB / 1e6


def drill(args: argparse.Namespace) -> Outcome:
    """Run the workload, stop it, and check which resources remain in use."""
    seconds = args.minutes * 60
    cluster = Cluster(enrolled=3 * _HOSTS + 4)
    paced = None
    try:
        gateway = cluster.gateway(
            {"upstream": {"idle_timeout": 5.0}, "processes": {"workers": args.workers}}
        )
        time.sleep(1.5)
        first = sample(gateway)
        paced = PacedTraffic(cluster, gateway, rate=args.rate)
        workload = Workload(cluster, gateway)
        samples: list[tuple[float, Sample]] = []
        start = time.monotonic()
        try:
            while (elapsed := time.monotonic() - start) < seconds:
                time.sleep(min(args.every, seconds - elapsed))
                now = time.monotonic() - start
                if now > seconds / 6:  # skip the warm-up period
                    samples.append((now, sample(gateway)))
                    if args.trace:
                        print(f"{now:.0f} s", samples[-1][1], workload.counts, flush=True)
            phase = paced.phase()
        finally:
            workload.stop()
        for host in paced.hosts:
            cluster.heartbeating.discard(host)
        paced.stop()
        until = time.monotonic() + 30
        while find_leaks(samples, first, last := sample(gateway)) and time.monotonic() < until:
            time.sleep(0.5)
        failures = find_leaks(samples, first, last)
        if phase.lost:
            failures.append(f"lost {phase.failed}")
        if workload.errors:
            failures.append(f"{len(workload.errors)} wrong, as {workload.errors[:3]}")
        rise = slope(samples)
        # Short runs can reveal leftover resources but not growth trends.
        if rise >= MAX_MEMORY_SLOPE and not args.short:
            failures.append(f"memory rises by {rise:.2f} MB in 10 minutes")
        print(f"before {first}\nafter {last}\n{workload.counts}, gateway log:")
        print(gateway.log()[-1500:])
        return Outcome(rise, phase, failures)
    finally:
        if paced is not None:
            with contextlib.suppress(OSError):
                paced.stop()
        cluster.stop()


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("soak", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--rate", type=float, default=200.0, help="requests a second")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--every", type=float, default=5.0, help="seconds between samples")
    parser.add_argument("--trace", action="store_true", help="print each sample")
    parser.add_argument(
        "--short", action="store_true", help="run for 30 seconds and skip the growth checks"
    )
    args = parser.parse_args(argv)
    if args.short:
        args.minutes = 0.5
        args.every = 1.0
    outcome = drill(args)
    for failure in outcome.failures:
        print(failure)
    print(
        f"memory slope {outcome.slope:+.2f} MB in 10 minutes over {args.minutes:g} minutes; "
        f"{outcome.phase}; {len(outcome.failures)} faults"
    )
    return 1 if outcome.failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
