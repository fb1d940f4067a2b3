"""NATS, gateway and clock outages under load, with short leases.

Each outage has its own cluster. They spend most of their time waiting, so they run in parallel.
"""

import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

from smartgw_hosts.protocol.messages import MessageKind
from tests.support.gateways.gateway import Cluster, Gateway, Host, Publisher, wait_until
from tests.support.gateways.stepped_gateway import SteppedGateway
from tests.support.processes.servers import Nats

SLOW_CONSUMERS = 'write_deadline: "200ms"\nmax_pending: 1048576\n'
CLIENTS = 4
HOSTS = 6
OUTAGE_SECONDS = 6.0
HEARTBEAT_INTERVAL = 0.8
LEASE_SECONDS = 3 * HEARTBEAT_INTERVAL
"""A lease lasts three heartbeats. It must be well above discovery's `STALL_SECONDS`, or else a
pause on a busy machine could expire every host without being long enough to count as a stall.
"""
PARALLEL_OUTAGES = 4
AGE_RESOLUTION = 0.1
"""The API rounds a host's `since_seconds` to this many seconds."""


@dataclass
class OutageScenario:
    """A gateway under load, with hosts that send heartbeats. Records all failed requests."""

    cluster: Cluster
    gateway: Gateway
    hosts: list[Host] = field(default_factory=list)
    requests: int = 0
    failures: list[str] = field(default_factory=list)
    _fresh_hosts: list[Host] = field(default_factory=list)
    _stopping: threading.Event = field(default_factory=threading.Event)
    _threads: list[threading.Thread] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _began: float = 0.0

    def begin(self) -> None:
        """Start the hosts and the load."""
        self._start(self._send_heartbeats)
        new_hosts = [self.cluster.host(wait=False) for _ in range(HOSTS)]
        self.cluster.heartbeating.clear()
        self.hosts += new_hosts
        self.cluster.wait_healthy(*new_hosts)
        self._began = time.monotonic()
        for number in range(CLIENTS):
            self._start(self._load, number)
        time.sleep(HEARTBEAT_INTERVAL)

    def end(self) -> None:
        """Stop the load. The hosts are stopped with their cluster."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(OUTAGE_SECONDS + 20)

    def reconnect_hosts(self) -> None:
        """Reconnect the hosts to the restarted NATS server and announce them all at once."""
        self.cluster.nats.start()
        self.cluster.publisher.close()
        self.cluster.publisher = Publisher(self.cluster.nats.port)
        for host in self.hosts:
            host.publish(MessageKind.ANNOUNCE)
        # Silence only counts once the gateway has reconnected.
        wait_until(
            lambda: self.metric("smartgw_nats_connected") == 1, description="the bus to be back"
        )

    def lost(self) -> list[str]:
        """Return the hosts that were unhealthy at any time since the load started."""
        elapsed = time.monotonic() - self._began
        found = self.gateway.hosts()
        return [
            f"{host.host_id}: {found.get(host.host_id, 'unknown')}"
            for host in self.hosts
            if host.host_id not in found
            or found[host.host_id]["state"] != "healthy"
            or found[host.host_id]["since_seconds"] + AGE_RESOLUTION < elapsed
        ]

    def metric(self, name: str) -> float:
        """Return the value of a metric that has no labels."""
        text = self.gateway.internal("/metrics")[1].decode()
        match = re.search(rf"^{name} ([0-9.e+-]+)$", text, re.MULTILINE)
        assert match is not None, name
        return float(match[1])

    def check_recovery(self) -> None:
        """Check recovery: a departing host is removed and a new host receives traffic."""
        wait_until(lambda: self.gateway.ready(), description="ready")
        departing_host = self.fresh_host()
        self._fresh_hosts.remove(departing_host)
        departing_host.publish(MessageKind.LEAVE)
        wait_until(
            lambda: self.gateway.state(departing_host.host_id) == "unhealthy", description="left"
        )

    def fresh_host(self) -> Host:
        """Add a host that gets none of the load."""
        host = self.cluster.host(wait=False)
        self.cluster.heartbeating.clear()
        self._fresh_hosts.append(host)
        self.cluster.wait_healthy(host)
        return host

    def _start(self, run: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=run, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _send_heartbeats(self) -> None:
        while not self._stopping.wait(HEARTBEAT_INTERVAL / 2):
            for host in [*self.hosts, *self._fresh_hosts]:
                host.publish(MessageKind.HEARTBEAT)

    def _load(self, number: int) -> None:
        while not self._stopping.is_set():
            number = (number + 1) % len(self.hosts)
            try:
                timeout = OUTAGE_SECONDS + 10
                answer = self.gateway.request(self.hosts[number].hostname, timeout=timeout)
                fault = "" if answer.status == 200 else f"{answer.status} {answer.body[:200]!r}"
            except Exception as error:
                fault = repr(error)
            with self._lock:
                self.requests += 1
                if fault:
                    self.failures.append(fault)
            time.sleep(0.01)


def killed(scenario: OutageScenario) -> None:
    """Kill NATS, then bring it back with all hosts at once (R14)."""
    scenario.cluster.nats.kill()
    time.sleep(OUTAGE_SECONDS)
    before = scenario.metric("smartgw_host_verifications_total")
    scenario.reconnect_hosts()
    time.sleep(min(2.0, HEARTBEAT_INTERVAL))
    proofs = scenario.metric("smartgw_host_verifications_total") - before
    assert proofs <= len(scenario.hosts) / 2, f"{proofs:.0f} verifications at once"
    time.sleep(1.5 * LEASE_SECONDS)


def frozen(scenario: OutageScenario) -> None:
    """Freeze NATS with its connections open, then resume it."""
    scenario.cluster.nats.freeze()
    time.sleep(OUTAGE_SECONDS)
    scenario.cluster.nats.thaw()
    time.sleep(1.5 * LEASE_SECONDS)


def restarted(scenario: OutageScenario) -> None:
    """Restart NATS five times (R16)."""
    for _ in range(5):
        scenario.cluster.nats.kill()
        scenario.reconnect_hosts()
        time.sleep(HEARTBEAT_INTERVAL / 2)
    time.sleep(1.5 * LEASE_SECONDS)


def slow_consumer(scenario: OutageScenario) -> None:
    """Make NATS drop the gateway as a slow consumer. It must reconnect and resync (R16)."""
    flood = Publisher(scenario.cluster.nats.port)
    scenario.gateway.freeze()
    subject = f"smartgw.{scenario.cluster.cluster_id}.host.nobody.heartbeat"
    # Send more than the socket buffers can hold.
    for _ in range(600):
        flood.publish(subject, bytes(60_000))
    wait_until(
        lambda: "Slow Consumer" in scenario.cluster.nats.log(), description="a slow consumer"
    )
    scenario.gateway.thaw()
    flood.close()
    time.sleep(1.5 * LEASE_SECONDS)


def stopped(scenario: OutageScenario) -> None:
    """Pause the gateway itself with SIGSTOP."""
    scenario.gateway.freeze()
    time.sleep(OUTAGE_SECONDS)
    scenario.gateway.thaw()
    time.sleep(1.0)
    lag = scenario.metric("smartgw_event_loop_lag_max_seconds")
    assert OUTAGE_SECONDS - 0.75 < lag < OUTAGE_SECONDS + 5, lag
    degraded = scenario.gateway.internal("/readyz")[1].decode()
    assert "gateway_overloaded" in degraded, degraded
    time.sleep(1.5 * LEASE_SECONDS)


def stepped(scenario: OutageScenario) -> None:
    """Step the gateway's wall clock an hour forward and back while opening new connections."""
    assert isinstance(scenario.gateway, SteppedGateway)
    for seconds in (3600, -3600, 0):
        scenario.gateway.step(seconds)
        time.sleep(LEASE_SECONDS + HEARTBEAT_INTERVAL)
        fresh = scenario.fresh_host()
        assert scenario.gateway.request(fresh.hostname).status == 200
    time.sleep(HEARTBEAT_INTERVAL)


def resynchronized(scenario: OutageScenario) -> None:
    """Restart NATS and all hosts while the enrollment list gains wildcard claims (R09)."""
    scenario.cluster.nats.kill()
    for number, host in enumerate(scenario.hosts):
        host.boot += 1
        host.weight = 50 + number
    scenario.reconnect_hosts()
    for host in scenario.hosts:
        scenario.cluster.enroll(host.host_id, ["*", "app-*", "another"])
    time.sleep(max(2.0, 1.5 * LEASE_SECONDS))
    weights = [scenario.gateway.host_record(host.host_id)["weight"] for host in scenario.hosts]
    assert weights == [50 + number for number in range(len(scenario.hosts))], weights


Outage = Callable[[OutageScenario], None]
Outages = dict[Outage, Future[list[str]]]


@contextmanager
def running_scenario(outage: Outage) -> Iterator[OutageScenario]:
    """Create a dedicated cluster for one outage."""
    nats = Nats(SLOW_CONSUMERS if outage is slow_consumer else "", jetstream=True).start()
    cluster = Cluster(nats=nats)
    changes: dict[str, Any] = {
        "discovery": {"heartbeat_interval": HEARTBEAT_INTERVAL, "max_missed_heartbeats": 3}
    }
    if outage is stepped:
        # Challenge often, so that both initial and repeated challenges happen during the clock
        # step.
        changes["discovery"]["reverify_interval"] = LEASE_SECONDS
    kind = SteppedGateway if outage is stepped else Gateway
    gateway = kind(cluster, changes)
    cluster.gateways.append(gateway)
    scenario = OutageScenario(cluster, gateway)
    try:
        if isinstance(gateway, SteppedGateway):
            gateway.step(0)
        gateway.start()
        scenario.begin()
        yield scenario
    finally:
        scenario.end()
        cluster.stop()
        nats.stop()


def run_outage(outage: Outage) -> list[str]:
    """Run one outage, and return the lost hosts and failed requests."""
    with running_scenario(outage) as scenario:
        outage(scenario)
        losses = [*scenario.lost(), *scenario.failures]
        assert scenario.requests > 0
        scenario.check_recovery()
        return losses


@pytest.fixture(scope="module")
def outages() -> Iterator[Outages]:
    """Start all outages except `killed` in the background."""
    background = (frozen, restarted, slow_consumer, stopped, stepped, resynchronized)
    with ThreadPoolExecutor(PARALLEL_OUTAGES) as threads:
        yield {outage: threads.submit(run_outage, outage) for outage in background}


def test_nats_is_killed() -> None:
    """Traffic continues; recovery causes no mass expiry or verification burst."""
    assert run_outage(killed) == []


def test_nats_is_frozen(outages: Outages) -> None:
    """No host is removed when NATS freezes for over two leases."""
    assert outages[frozen].result() == []


def test_nats_is_restarted(outages: Outages) -> None:
    """Subscriptions are restored after NATS restarts, and no host is lost."""
    assert outages[restarted].result() == []


def test_gateway_recovers_from_slow_consumer_disconnect(outages: Outages) -> None:
    """A gateway that NATS disconnects reconnects and resynchronizes."""
    assert outages[slow_consumer].result() == []


@pytest.mark.alone
def test_the_gateway_is_stopped(outages: Outages) -> None:
    """A stall of over two leases demotes no host and shows up in readiness."""
    assert outages[stopped].result() == []


def test_wall_clock_jumps(outages: Outages) -> None:
    """A one-hour clock jump in either direction demotes no host and fails no request."""
    assert outages[stepped].result() == []


def test_full_resync_fails_no_requests(outages: Outages) -> None:
    """R09: no request fails during a full table resync under load with wildcard claims."""
    assert outages[resynchronized].result() == []
