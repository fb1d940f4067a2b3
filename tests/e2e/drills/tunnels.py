"""Tests tunneled hosts under load (contract 13.7, 13.9).

Run it with `python -m tests.e2e.drills.tunnels PART`. `cuts [COUNT]` breaks tunnels at random
times, and `restarts [REQUESTS]` replaces a host's process 20 times. Both report the outcomes of
reads and writes. `cost [REQUESTS]` compares the gateway's CPU time per request with that for a
direct host.
"""

from __future__ import annotations

import random
import re
import sys
import threading
import time
from collections import Counter
from types import TracebackType
from typing import Protocol, Self

from tests.bench import proc
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.generations import signal_and_wait
from tests.support.raw_http import RawResponse
from tests.support.relays import Relay
from tests.support.servers import WAIT_TIMEOUT
from tests.support.tunnel_hosts import TunneledHost, TunnelHostProcess
from tests.support.upstreams import Connection, Upstream

HOSTS, CLIENTS, PAUSE = 4, 4, 0.05
TUNNELS = 4 * HOSTS
RESTARTS = 20
ROUNDS = 3


class App:
    """An app that counts how often each request was executed and delays some responses."""

    def __init__(self) -> None:
        self.executed: Counter[bytes] = Counter()
        self._lock = threading.Lock()

    def __call__(self, connection: Connection) -> None:
        while True:
            request = connection.request()
            with self._lock:
                self.executed[request.raw_target] += 1
            time.sleep(random.choice((0, 0, 0, 0.02)))
            connection.reply(bytes(random.choice((10, 20_000))))


class RequestTarget(Protocol):
    """A gateway, or a load balancer in front of several gateways."""

    @property
    def port(self) -> int: ...

    def request(self, hostname: str, raw_target: str, method: str) -> RawResponse: ...


class Load:
    """Clients that send reads and writes until the `with` block exits.

    Attributes:
        outcomes: the status of each request and how much of it was sent, by target.
        errors: the number of gateway errors for each reason.
    """

    def __init__(self, gateway: RequestTarget, hostname: str) -> None:
        self.outcomes: dict[str, tuple[int, str]] = {}
        self.errors: Counter[str] = Counter()
        self._gateway = gateway
        self._hostname = hostname
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._send_requests, args=(n,)) for n in range(CLIENTS)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _send_requests(self, client: int) -> None:
        number = 0
        while not self._stopping.is_set():
            number += 1
            method = random.choice(("GET", "POST"))
            target = f"/{method}/{self._gateway.port}/{client}/{number}"
            answer = self._gateway.request(self._hostname, target, method)
            status = answer.status if answer.complete else 0
            self.outcomes[target] = status, answer.header("x-smartgw-request-sent")
            if status != 200:
                reason = re.search(rb'"reason": *"(\w+)"', answer.body)
                self.errors[f"{status} {reason[1].decode() if reason else ''}"] += 1

    def print_progress(self, label: str) -> None:
        """Print an event with the request and error counts so far."""
        print(f"{label}: {len(self.outcomes)} requests, {self.errors.total()} errors", flush=True)

    def evaluate(self, app: App, may_fail: int) -> tuple[str, bool]:
        """Return a summary of the outcomes and whether they are acceptable.

        Up to `may_fail` writes may fail, and each must report whether it had been sent.
        """
        reads = [status for target, (status, _) in self.outcomes.items() if target[1] == "G"]
        writes = {target: outcome for target, outcome in self.outcomes.items() if target[1] == "P"}
        failed = sum(status != 200 for status in reads)
        lost = sum(status != 200 for status, _ in writes.values())
        duplicated = sum(app.executed[target.encode()] > 1 for target in writes)
        wrong = sum(
            status not in (0, 200)
            and (
                sent not in ("none", "full") or (sent == "none" and target.encode() in app.executed)
            )
            for target, (status, sent) in writes.items()
        )
        if self.errors:
            print(
                "errors: "
                + ", ".join(f"{n} x {error_reason}" for error_reason, n in self.errors.items())
            )
        figure = (
            f"{len(reads):,} reads, {failed} failed; {len(writes):,} writes, {lost} failed, "
            f"{duplicated} executed twice, {wrong} reported wrongly"
        )
        return figure, not (failed or duplicated or wrong) and lost <= may_fail


def cuts(count: int) -> tuple[str, bool]:
    """Break tunnels. Return a summary and whether the check passed."""
    cluster, app = Cluster(enrolled=HOSTS), App()
    try:
        gateway = cluster.gateway()
        with Relay(gateway.port) as relay:
            app_id, urls = cluster.new_app(), [f"http://127.0.0.1:{relay.port}"]
            hosts = [
                TunneledHost(
                    cluster, app_id, cluster.new_host_id(), app, urls, tunnels=TUNNELS // HOSTS
                )
                for _ in range(HOSTS)
            ]
            wait_until(lambda: _tunnels(gateway) == TUNNELS)
            with Load(gateway, hosts[0].hostname) as load:
                while _ended(gateway) < count:
                    if _tunnels(gateway) > 1:  # always leave another tunnel for requests to use
                        relay.cut(TUNNELS)
                    time.sleep(2 * PAUSE * random.random())
            print(f"{_ended(gateway)} tunnels were cut")
            for host in hosts:
                host.stop()
    finally:
        cluster.stop()
    return load.evaluate(app, may_fail=len(load.outcomes))


def _tunnels(gateway: Gateway) -> int:
    return sum(len(host["tunnels"]) for host in gateway.hosts().values())


def _ended(gateway: Gateway) -> int:
    metrics = gateway.internal("/metrics")[1]
    return sum(map(int, re.findall(rb"^smartgw_tunnels_closed_total\{.*\} (\d+)$", metrics, re.M)))


def restarts(count: int) -> tuple[str, bool]:
    """Repeatedly replace a host's process. Return a summary and whether the check passed."""
    cluster, app = Cluster(enrolled=1), App()
    upstream = Upstream(app)
    try:
        gateway = cluster.gateway({"processes": {"workers": 2}})
        app_id, host_id = cluster.new_app(), cluster.new_host_id()
        url = f"http://127.0.0.1:{gateway.port}"

        def start_host() -> TunnelHostProcess:
            return TunnelHostProcess(cluster, app_id, host_id, upstream.port, url).start()

        running = start_host()
        with Load(gateway, f"{app_id}.{BASE_DOMAIN}") as load:
            for _ in range(RESTARTS):
                successor = start_host()
                assert signal_and_wait(running) == 0, running.log()
                running.stop()
                running = successor
            wait_until(lambda: len(load.outcomes) >= count, 10 * WAIT_TIMEOUT)
        running.stop()
    finally:
        cluster.stop()
        upstream.close()
    return load.evaluate(app, may_fail=0)


def cost(count: int) -> tuple[str, bool]:
    """Compare the cost with a direct host. Return a summary and whether the check passed."""
    cluster, app = Cluster(), App()
    try:
        gateway = cluster.gateway()
        direct = cluster.host(app)
        urls = [f"http://127.0.0.1:{gateway.port}"]
        dialed = TunneledHost(cluster, cluster.new_app(), cluster.new_host_id(), app, urls)
        wait_until(lambda: _tunnels(gateway) == 2, WAIT_TIMEOUT)
        min_cpu: dict[str, float] = {}
        for _ in range(ROUNDS):
            for hostname in (direct.hostname, dialed.hostname):
                spent = _cpu_per_request(gateway, hostname, count)
                min_cpu[hostname] = min(spent, min_cpu.get(hostname, spent))
        dialed.stop()
    finally:
        cluster.stop()
    plain, tunneled = min_cpu[direct.hostname], min_cpu[dialed.hostname]
    figure = f"{tunneled * 1e6:.0f} us on a tunnel, {plain * 1e6:.0f} us to a direct host"
    return figure, tunneled <= 2 * plain


def _cpu_per_request(gateway: Gateway, hostname: str, count: int) -> float:
    """Return the gateway's CPU seconds per request for clients that send sequentially."""

    def ask() -> None:
        with gateway.downstream() as client:
            for _ in range(count // CLIENTS):
                client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
                assert client.read_response().status == 200

    threads = [threading.Thread(target=ask) for _ in range(CLIENTS)]
    before = proc.cpu_seconds([gateway.pid])
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return (proc.cpu_seconds([gateway.pid]) - before) / count


if __name__ == "__main__":
    label, *rest = sys.argv[1:] or ["cuts"]
    parts = {"cuts": (cuts, 1_000), "restarts": (restarts, 10_000), "cost": (cost, 10_000)}
    run, default_count = parts[label]
    figure, good = run(int(rest[0]) if rest else default_count)
    print(figure)
    sys.exit(0 if good else 1)
