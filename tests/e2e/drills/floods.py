"""Floods NATS faster than a gateway can consume, and measures the impact and the recovery.

`python -m tests.e2e.drills.floods [--rate 500000] [--seconds 60] [--workers 1] [--short]` sends
plausible messages (unsigned, badly signed, replayed, or from unknown hosts) at the given rate per
minute. It then sends a burst of large messages so that NATS disconnects the gateway as a slow
consumer. The drill prints memory use, counters, request latency and the host pool's recovery time,
and exits with 1 if a limit is exceeded.
"""

from __future__ import annotations

import argparse
import select
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import replace

from smartgw_hosts.protocol.messages import Description, Message, MessageKind, encode
from tests.support.gateway import Cluster, Gateway, Host, identity_of, wait_until
from tests.support.paced_load import PacedTraffic, Phase
from tests.support.resources import (
    MIB,
    Meter,
    PeakMemory,
    format_change,
    metrics,
    pinned_gateway,
    raise_file_limit,
)
from tests.support.servers import Nats

MAX_GROWTH_MIB = 64.0
"""Twice the size of the pending message queue."""
MAX_P99_INCREASE_MS = 3.0
"""Allowed p99 increase. A request takes several loop iterations, and each may first spend a
millisecond on messages.
"""
HEARTBEAT = 5.0
_LOG_BYTES = 8_000
_SLICE = 0.02
_HOSTS = 20
_KINDS = 2_000


def messages(cluster: Cluster, hosts: Sequence[Host], count: int = _KINDS) -> list[bytes]:
    """Return `count` flood messages of each kind, encoded for NATS."""
    out = []
    replays = [host.message(MessageKind.HEARTBEAT) for host in hosts]
    for number in range(count):
        host = hosts[number % len(hosts)]
        unknown_identity = identity_of(f"unenrolled {number}")
        known = Message(
            kind=MessageKind.HEARTBEAT,
            host_id=host.host_id,
            boot=host.boot + 1_000_000,
            sequence=number + 1,
            time_ms=int(time.time() * 1000),
            description=Description(
                address="http://127.0.0.1:1",
                apps=host.apps,
                key=host.identity.public_key,
                weight=100,
                region="",
                version="",
            ),
        )
        assert known.description is not None
        unknown = replace(
            known,
            host_id=f"unenrolled-{number}",
            description=replace(known.description, key=unknown_identity.public_key),
        )
        subject, payload = encode(known, cluster.cluster_id, host.identity)
        unsigned = payload.partition(b"\n")[2]
        out += [
            _publish(subject, b"smartgw1 " + b"A" * 86 + b"==\n" + unsigned),
            _publish(*encode(known, cluster.cluster_id, unknown_identity)),
            _publish(
                *encode(
                    replace(known, kind=MessageKind.LEAVE), cluster.cluster_id, unknown_identity
                )
            ),
            _publish(*encode(unknown, cluster.cluster_id, unknown_identity)),
            _publish(*replays[number % len(replays)]),
            _publish(subject, payload[: number % len(payload)]),
        ]
    return out


def _publish(subject: str, payload: bytes) -> bytes:
    return b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload)


class Flooder:
    """A dedicated NATS connection that sends messages at a fixed rate."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), 5)
        self._socket.sendall(b'CONNECT {"verbose":false,"pedantic":false,"name":"flood"}\r\n')

    def send(self, batch: Sequence[bytes], rate: float, seconds: float, peak: PeakMemory) -> int:
        """Send the batch repeatedly at `rate` messages per second and return the number sent."""
        start, sent, last_sampled = time.monotonic(), 0, 0.0
        while (elapsed := time.monotonic() - start) < seconds:
            due = int(elapsed * rate) - sent
            first = sent % len(batch)
            part = batch[first : first + due]
            self._socket.sendall(b"".join(part))
            sent += len(part)
            if elapsed - last_sampled > 0.25:
                last_sampled = elapsed
                peak.sample()
                self._discard_input()
            time.sleep(_SLICE)
        return sent

    def burst(self, data: bytes, times: int) -> None:
        """Send as fast as NATS accepts the data."""
        self._socket.settimeout(10)
        for _ in range(times):
            self._socket.sendall(data)
            self._discard_input()

    def close(self) -> None:
        self._socket.close()

    def _discard_input(self) -> None:
        while select.select([self._socket], [], [], 0)[0]:
            if b"PING" in self._socket.recv(65536):
                self._socket.sendall(b"PONG\r\n")


def nats_counters(gateway: Gateway) -> dict[str, float]:
    """Return the gateway's NATS counters."""
    return {
        name: value
        for name, value in metrics(gateway).items()
        if name.startswith(
            ("smartgw_discovery_messages_rejected", "smartgw_nats_", "smartgw_hosts")
        )
    }


def time_to_recover(cluster: Cluster, gateway: Gateway, hosts: Sequence[Host]) -> float:
    """Return the seconds until all hosts are healthy and a new host receives traffic."""
    start = time.monotonic()
    new = cluster.host(wait=False)
    names = [host.host_id for host in (*hosts, new)]

    def has_recovered() -> bool:
        if time.monotonic() - start > 1.0:
            new.publish(MessageKind.HEARTBEAT)
        states = gateway.hosts()
        return all(states.get(name, {}).get("state") == "healthy" for name in names)

    wait_until(has_recovered, 4 * HEARTBEAT, "a pool that is right")
    wait_until(lambda: gateway.request(new.hostname).status == 200, 2.0, "a route to a new host")
    return time.monotonic() - start


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limits."""
    nats = Nats("max_pending: 4194304\nwrite_deadline: 500ms").start()
    cluster = Cluster(nats=nats, enrolled=_HOSTS + 8)
    paced = flooder = None
    try:
        changes: dict[str, dict[str, object]] = {
            "discovery": {"heartbeat_interval": HEARTBEAT, "max_missed_heartbeats": 3}
        }
        if args.workers > 1:
            changes["processes"] = {"workers": args.workers}
        with pinned_gateway(cluster, changes) as gateway:
            hosts = [cluster.host(wait=False) for _ in range(_HOSTS)]
            cluster.wait_healthy(*hosts)
            paced = PacedTraffic(cluster, gateway, rate=args.request_rate)
            batch = messages(cluster, hosts)
            flooder = Flooder(nats.port)
            before = paced.during(args.before)
            first, peak, log = nats_counters(gateway), PeakMemory(gateway), len(gateway.log())
            paced.phase()
            meter = Meter(gateway)
            sent = flooder.send(batch, args.rate / 60, args.seconds, peak)
            load = meter.read()
            flooded = paced.phase()
            recovery_time = time_to_recover(cluster, gateway, hosts)
            now = nats_counters(gateway)
            known = sum(
                value - first.get(name, 0.0)
                for name, value in now.items()
                if "rejected" in name or "dropped" in name
            )
            print(
                f"before: {before}\nflood of {sent}: {flooded}, control process "
                f"{load.control:.2f} cores\n{ {k: v for k, v in now.items() if v} }\n"
                f"refused or dropped {known:g}, pool right after {recovery_time:.1f} s",
                flush=True,
            )
            # A gateway becomes a slow consumer when it stalls briefly or receives a burst.
            gateway.freeze()
            subject = f"smartgw.{cluster.cluster_id}.host.big.announce"
            large = _publish(subject, b"z" * 60_000) * 50
            flooder.burst(large, args.bursts)
            gateway.thaw()
            for _ in range(4):
                time.sleep(0.25)
                peak.sample()
            resynced = time_to_recover(cluster, gateway, hosts)
            after = paced.during(args.before)
            log_bytes = len(gateway.log()) - log
            disconnects = gateway.log().count("nats: lost")
            print(
                f"{args.bursts * len(large) / MIB:.0f} MiB at once: given up {disconnects} times, "
                f"pool right after {resynced:.1f} s, drops "
                f"{nats_counters(gateway)['smartgw_nats_messages_dropped_total']:g}\nafter: "
                f"{after}\n"
                f"{gateway.log()[log:][-1200:]}"
            )
            baseline = max(before, after, key=lambda phase: phase.p99)
            failures = check_limits(
                baseline, flooded, after, peak, sent, known, max(recovery_time, resynced), log_bytes
            )
            if not disconnects:
                failures.append("the bus did not give the gateway up")
            for failure in failures:
                print(failure)
            return (
                f"{sent} messages, {known:g} refused or dropped, memory {peak.growth_mib:+.1f} "
                "MiB, "
                f"{format_change(baseline, flooded)}; pool right after {recovery_time:.1f} s, "
                "after a slow consumer "
                f"{resynced:.1f} s; {log_bytes} bytes of log"
            ), not failures
    finally:
        for part in (flooder, paced):
            if part is not None:
                part.close() if isinstance(part, Flooder) else part.stop()
        cluster.stop()
        nats.stop()


def check_limits(
    baseline: Phase,
    flooded: Phase,
    after: Phase,
    peak: PeakMemory,
    sent: int,
    known: float,
    recovery_seconds: float,
    log_bytes: int,
) -> list[str]:
    """Return the limits that were violated."""
    failures = []
    if flooded.lost or after.lost or flooded.p99 > baseline.p99 + MAX_P99_INCREASE_MS:
        failures.append("traffic was harmed")
    if peak.growth_mib > MAX_GROWTH_MIB:
        failures.append(f"memory grew by {peak.growth_mib:.0f} MiB")
    # The first message from an unknown host is held provisionally, not rejected or dropped.
    if known < sent * 0.7:
        failures.append("not all was counted")
    if recovery_seconds > 2 * HEARTBEAT:
        failures.append("the pool was not right within two heartbeats")
    if log_bytes > _LOG_BYTES:
        failures.append(f"{log_bytes} bytes of log")
    return failures


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("floods", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rate", type=float, default=500_000.0, help="messages a minute")
    parser.add_argument("--seconds", type=float, default=60.0, help="of flood")
    parser.add_argument("--before", type=float, default=10.0, help="seconds of traffic alone")
    parser.add_argument("--bursts", type=int, default=50, help="of 3 MB")
    parser.add_argument("--request-rate", type=float, default=500.0, help="requests a second")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--short", action="store_true", help="8 s of flood")
    args = parser.parse_args(argv)
    if args.short:
        args.seconds = 8.0
        args.before = 4.0
        args.bursts = 20
    raise_file_limit()
    figure, good = drill(args)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
