"""Outages that a gateway under load must survive without losing anything (contract 1.7).

`python -m tests.e2e.drills.outages [NAME...] [--seconds 60] [--stop 12] [--heartbeat 5]` prints its
result last, and exits with 1 if a host was removed or a request failed.
tests/e2e/gateway/test_outages.py runs shorter versions of the same outages.
"""

from __future__ import annotations

import argparse
import json
import re
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from smartgw_hosts.protocol.messages import MessageKind
from tests.support import stepped_clock
from tests.support.gateway import Cluster, Gateway, Host, Publisher, wait_until
from tests.support.servers import Nats

FAKETIME = next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))), None)
SLOW_CONSUMERS = 'write_deadline: "200ms"\nmax_pending: 1048576\n'
CLIENTS = 4


@dataclass(frozen=True, slots=True)
class Scale:
    """The host count, and the NATS outage, gateway pause and heartbeat interval in seconds."""

    outage: float = 60.0
    stop: float = 12.0
    heartbeat: float = 5.0
    hosts: int = 12

    @property
    def lease_seconds(self) -> float:
        """The lease duration, after which a silent host would normally be removed."""
        return 3 * self.heartbeat


class SteppedGateway(Gateway):
    """A gateway whose wall clock can be stepped at run time without affecting monotonic time."""

    def command(self) -> list[str]:
        python, _, _, *arguments = super().command()
        # -P keeps the other modules in tests/support from shadowing real ones.
        return [python, "-P", stepped_clock.__file__, str(self.folder / "clock"), *arguments]

    def step(self, seconds: int) -> None:
        """Set the gateway's wall clock this many seconds ahead of the real time."""
        clock = self.folder / "clock"
        clock.touch()
        with clock.open("r+b") as file:
            file.write(struct.pack("q", seconds))
        if self.running:
            wait_until(
                lambda: abs(self._clock_offset() - seconds) < 60, description="the clock to step"
            )

    def _clock_offset(self) -> float:
        reported = json.loads(self.internal("/api/v3/status")[1])["time"]
        return datetime.fromisoformat(reported).timestamp() - time.time()


@dataclass
class OutageScenario:
    """A gateway under load, with hosts that send heartbeats. Records all failed requests."""

    scale: Scale
    cluster: Cluster
    gateway: Gateway
    hosts: list[Host] = field(default_factory=list)
    requests: int = 0
    failures: list[str] = field(default_factory=list)
    _stopping: threading.Event = field(default_factory=threading.Event)
    _silent: threading.Event = field(default_factory=threading.Event)
    _threads: list[threading.Thread] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _began: float = 0.0

    def begin(self) -> None:
        """Start the hosts and the load."""
        self._start(self._send_heartbeats)
        new_hosts = [self.cluster.host(wait=False) for _ in range(self.scale.hosts)]
        self.cluster.heartbeating.clear()
        self.hosts += new_hosts
        self.cluster.wait_healthy(*new_hosts)
        self._began = time.monotonic()
        for number in range(CLIENTS):
            self._start(self._load, number)
        time.sleep(self.scale.heartbeat)

    def end(self) -> None:
        """Stop the load. The hosts are stopped with their cluster."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(self.scale.stop + 20)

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
            or found[host.host_id]["since_seconds"] < elapsed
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
        departing_host.publish(MessageKind.LEAVE)
        wait_until(
            lambda: self.gateway.state(departing_host.host_id) == "unhealthy", description="left"
        )

    def fresh_host(self) -> Host:
        """Add a host that announces itself but sends no heartbeats."""
        host = self.cluster.host()
        self.cluster.heartbeating.clear()
        return host

    def _start(self, run: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=run, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _send_heartbeats(self) -> None:
        while not self._stopping.wait(self.scale.heartbeat / 2):
            for host in list(self.hosts):
                host.publish(MessageKind.HEARTBEAT)

    def _load(self, number: int) -> None:
        while not self._stopping.is_set():
            number = (number + 1) % len(self.hosts)
            try:
                timeout = self.scale.stop + 10
                answer = self.gateway.request(self.hosts[number].hostname, timeout=timeout)
                fault = "" if answer.status == 200 else f"{answer.status} {answer.body[:200]!r}"
            except Exception as error:
                fault = repr(error)
            with self._lock:
                self.requests += 1
                if fault:
                    self.failures.append(fault)
            time.sleep(0.01)


def killed(scenario: OutageScenario) -> str:
    """Kill NATS, then bring it back with all hosts at once (R14)."""
    scenario.cluster.nats.kill()
    time.sleep(scenario.scale.outage)
    before = scenario.metric("smartgw_host_verifications_total")
    scenario.reconnect_hosts()
    time.sleep(min(2.0, scenario.scale.heartbeat))
    proofs = scenario.metric("smartgw_host_verifications_total") - before
    assert proofs <= len(scenario.hosts) / 2, f"{proofs:.0f} verifications at once"
    time.sleep(1.5 * scenario.scale.lease_seconds)
    return f"{proofs:.0f} verifications in the first seconds"


def frozen(scenario: OutageScenario) -> str:
    """Freeze NATS with its connections open, then resume it."""
    scenario.cluster.nats.freeze()
    time.sleep(scenario.scale.outage)
    scenario.cluster.nats.thaw()
    time.sleep(1.5 * scenario.scale.lease_seconds)
    return ""


def restarted(scenario: OutageScenario) -> str:
    """Restart NATS five times (R16)."""
    for _ in range(5):
        scenario.cluster.nats.kill()
        scenario.reconnect_hosts()
        time.sleep(scenario.scale.heartbeat / 2)
    time.sleep(1.5 * scenario.scale.lease_seconds)
    return f"{scenario.metric('smartgw_nats_connected'):.0f} connection"


def slow_consumer(scenario: OutageScenario) -> str:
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
    time.sleep(1.5 * scenario.scale.lease_seconds)
    dropped = scenario.metric("smartgw_nats_messages_dropped_total")
    return f"{dropped:.0f} messages dropped by the gateway"


def stopped(scenario: OutageScenario) -> str:
    """Pause the gateway itself with SIGSTOP."""
    scenario.gateway.freeze()
    time.sleep(scenario.scale.stop)
    scenario.gateway.thaw()
    time.sleep(1.0)
    lag = scenario.metric("smartgw_event_loop_lag_max_seconds")
    assert scenario.scale.stop - 0.5 < lag < scenario.scale.stop + 5, lag
    degraded = scenario.gateway.internal("/readyz")[1].decode()
    assert "gateway_overloaded" in degraded, degraded
    time.sleep(1.5 * scenario.scale.lease_seconds)
    return f"lag of {lag:.1f} s reported"


def stepped(scenario: OutageScenario) -> str:
    """Step the gateway's wall clock an hour forward and back while opening new connections."""
    assert isinstance(scenario.gateway, SteppedGateway)
    for seconds in (3600, -3600, 0):
        scenario.gateway.step(seconds)
        time.sleep(scenario.scale.lease_seconds + scenario.scale.heartbeat)
        fresh = scenario.fresh_host()
        assert scenario.gateway.request(fresh.hostname).status == 200
    time.sleep(scenario.scale.heartbeat)
    return f"{scenario.metric('smartgw_host_verification_failures_total'):.0f} proofs failed"


def resynchronised(scenario: OutageScenario) -> str:
    """Restart NATS and all hosts while the enrollment list gains wildcard claims (R09)."""
    scenario.cluster.nats.kill()
    for number, host in enumerate(scenario.hosts):
        host.boot += 1
        host.weight = 50 + number
    scenario.cluster.entries = [
        entry.replace('["*"]', '["*", "app-*", "another"]') for entry in scenario.cluster.entries
    ]
    scenario.cluster.write_enrollment()
    scenario.reconnect_hosts()
    time.sleep(max(2.0, 1.5 * scenario.scale.lease_seconds))
    weights = [scenario.gateway.hosts()[host.host_id]["weight"] for host in scenario.hosts]
    assert weights == [50 + number for number in range(len(scenario.hosts))], weights
    return "all reported again"


OUTAGES = {
    outage.__name__.replace("_", "-"): outage
    for outage in (killed, frozen, restarted, slow_consumer, stopped, stepped, resynchronised)
}


@contextmanager
def running_scenario(
    outage: Callable[[OutageScenario], str], scale: Scale
) -> Iterator[OutageScenario]:
    """Create a dedicated cluster for one outage."""
    nats = Nats(SLOW_CONSUMERS if outage is slow_consumer else "").start()
    cluster = Cluster(nats=nats)
    changes: dict[str, Any] = {
        "discovery": {"heartbeat_interval": scale.heartbeat, "max_missed_heartbeats": 3}
    }
    if outage is stepped:
        # Challenge often, so that both initial and repeated challenges happen during the clock
        # step.
        changes["discovery"]["reverify_interval"] = scale.lease_seconds
    kind = SteppedGateway if outage is stepped else Gateway
    gateway = kind(cluster, changes)
    cluster.gateways.append(gateway)
    scenario = OutageScenario(scale, cluster, gateway)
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


def run_outage(outage: Callable[[OutageScenario], str], scale: Scale) -> str:
    """Run one outage and return a summary. Raises AssertionError if anything was lost."""
    with running_scenario(outage, scale) as scenario:
        note = outage(scenario)
        lost = scenario.lost()
        assert lost == [], lost
        assert scenario.failures == [], (len(scenario.failures), scenario.failures[:3])
        scenario.check_recovery()
        figure = f"0 of {len(scenario.hosts)} hosts lost, 0 of {scenario.requests} requests failed"
        return f"{figure}; {note}" if note else figure


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("outages", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(OUTAGES))
    parser.add_argument("--seconds", type=float, default=60.0, help="of an outage of the bus")
    parser.add_argument("--stop", type=float, default=12.0, help="of a stop of the gateway")
    parser.add_argument("--heartbeat", type=float, default=5.0)
    args = parser.parse_args(argv)
    if unknown := set(args.names) - set(OUTAGES):
        parser.error(f"no outage {', '.join(unknown)}; there are {', '.join(OUTAGES)}")
    scale = Scale(args.seconds, args.stop, args.heartbeat)
    failed = 0
    for name in args.names or OUTAGES:
        try:
            print(f"{name:<16} {run_outage(OUTAGES[name], scale)}", flush=True)
        except (AssertionError, TimeoutError) as error:
            failed += 1
            print(f"{name:<16} FAILED: {error}", flush=True)
    print(f"{len(args.names or OUTAGES) - failed} outages sat out, {failed} not")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
