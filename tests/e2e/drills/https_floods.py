"""Checks that TLS and HTTP/2 floods do not affect other clients and show up in metrics.

In `python -m tests.e2e.drills.https_floods [NAME ...]`, clients on 20 addresses keep reconnecting
and send frames that cost the gateway more than the sender. For each flood, the drill prints the
results of normal traffic, the gateway's memory growth and the counters that increased. It exits
with 1 if a normal request failed, the p99 more than doubled, memory grew by over 32 MiB, or no
counter recorded the flood.
"""

from __future__ import annotations

import contextlib
import os
import ssl
import struct
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.drills import http2
from tests.e2e.drills.http2 import PREFACE, frame, head, literal, request
from tests.support.client_swarm import ClientSwarm, addresses
from tests.support.gateway import Cluster, Gateway
from tests.support.paced_load import PacedTraffic
from tests.support.resources import (
    PeakMemory,
    format_change,
    metrics,
    pinned_gateway,
    raise_file_limit,
    unharmed,
)
from tests.support.tls import TlsDownstream, client_context, https_settings

MAX_GROWTH_MIB = 32.0
MAX_P99_RATIO = 2.0
SECONDS = 6.0
HALF_HANDSHAKES = 10_000
_ADDRESSES = 20
_BATCH = 400


@dataclass(frozen=True, slots=True)
class Flood:
    """An attack's initial and repeated bytes, and the counter that it must increase."""

    begin: bytes
    repeated: bytes
    counter: str


def _resets() -> bytes:
    cancel = struct.pack(">I", 8)
    numbers = range(1, 6_001, 2)
    return b"".join(request(head(), n) + frame(http2.RST_STREAM, 0, n, cancel) for n in numbers)


def _large_head() -> bytes:
    """Return a 1 MiB header block in as few frames as possible."""
    field = literal(b"x", b"y" * 16_000)
    first = frame(http2.HEADERS, http2.END_STREAM, 1, head())
    return first + frame(http2.CONTINUATION, 0, 1, field) * 65 + frame(9, 4, 1)


def floods() -> dict[str, Flood]:
    """Return all floods by name."""
    settings = frame(http2.SETTINGS, 0, 0)
    begin = PREFACE + settings
    flood_counter = "smartgw_http2_floods_total"
    post = begin + frame(http2.HEADERS, http2.END_HEADERS, 1, head(method=b"POST"))
    narrow = PREFACE + frame(http2.SETTINGS, 0, 0, struct.pack(">HI", 4, 1))
    requests = b"".join(request(head(), n) for n in range(1, 201, 2))
    window_updates = b"".join(
        frame(http2.WINDOW, 0, n, struct.pack(">I", 1)) for n in range(1, 201, 2)
    )
    continued = frame(http2.CONTINUATION, 0, 1, literal(b"a", b"b"))
    return {
        "resets": Flood(begin, _resets(), flood_counter),
        "CONTINUATION": Flood(
            begin + frame(http2.HEADERS, 0, 1, head()), continued * _BATCH, flood_counter
        ),
        "empty DATA": Flood(post, frame(http2.DATA, 0, 1) * _BATCH, flood_counter),
        "PING": Flood(begin, frame(http2.PING, 0, 0, bytes(8)) * _BATCH, flood_counter),
        "SETTINGS": Flood(begin, settings * _BATCH, flood_counter),
        "windows of one byte": Flood(narrow + requests, window_updates, flood_counter),
        "heads of 1 MiB": Flood(begin, _large_head(), flood_counter),
    }


class Attackers:
    """Sends a flood over successive connections from many addresses."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._context = client_context("h2")
        self.connections = self.sent = 0

    def attack(self, flood: Flood, source: str, until: float) -> None:
        """Flood one connection until the gateway closes it or time runs out."""
        with contextlib.suppress(OSError), self._connect(source) as client:
            self.connections += 1
            client.socket.settimeout(1.0)
            client.send(flood.begin)
            while time.monotonic() < until:
                client.send(flood.repeated)
                self.sent += len(flood.repeated)
                # A client that does not read soon hits backpressure, which would stop the flood.
                while client.readable(0) and client.receive():
                    client.buffer.clear()
                    client.received.clear()
                if client.ended:
                    return

    def _connect(self, source: str) -> TlsDownstream:
        return TlsDownstream(
            ("127.0.0.1", self._port), http2.HOSTNAME.decode(), context=self._context, source=source
        )


def half_handshakes(gateway: Gateway, port: int, peak: PeakMemory) -> int:
    """Start 10,000 handshakes with a ClientHello and never continue them."""
    outgoing = ssl.MemoryBIO()
    tls = client_context("h2").wrap_bio(
        ssl.MemoryBIO(), outgoing, server_hostname="x.smart-app.test"
    )
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    hello = outgoing.read()
    swarm = ClientSwarm(port)
    try:
        for _ in range(20):
            swarm.add(HALF_HANDSHAKES // 20, addresses(_ADDRESSES), hello, 4_000)
            swarm.poll()
            peak.sample()
        return swarm.ended + swarm.open + swarm.refused
    finally:
        swarm.close()


def drill(names: Sequence[str]) -> int:
    """Run the floods and return how many exceeded a limit."""
    cluster = Cluster(enrolled=8)
    paced = None
    harmful = 0
    try:
        with tempfile.TemporaryDirectory() as folder:
            port, https = https_settings(Path(folder))
            with pinned_gateway(cluster, https) as gateway:
                # A flood saturates the core, and the kernel then throttles a real-time process for
                # 50 ms per second.
                os.sched_setscheduler(gateway.pid, os.SCHED_OTHER, os.sched_param(0))
                cluster.host(app="shop")
                paced = PacedTraffic(cluster, gateway, source="127.0.1.1")
                attackers = Attackers(port)
                for name in names:
                    before, counters_before, peak = (
                        paced.during(3.0),
                        metrics(gateway),
                        PeakMemory(gateway),
                    )
                    paced.phase()
                    if name == "half handshakes":
                        counter = "smartgw_tls_handshake_failures_total"
                        summary = f"{half_handshakes(gateway, port, peak)} connections"
                    else:
                        flood = floods()[name]
                        counter = flood.counter
                        attackers.connections = attackers.sent = 0
                        until = time.monotonic() + SECONDS
                        while time.monotonic() < until:
                            for source in addresses(_ADDRESSES):
                                attackers.attack(flood, source, until)
                                peak.sample()
                        summary = f"{attackers.connections} connections, {attackers.sent >> 20} MiB"
                    during = paced.phase()
                    increased = {
                        key: int(value - counters_before.get(key, 0))
                        for key, value in metrics(gateway).items()
                        if key.startswith((counter, "smartgw_gateway_errors_total"))
                        and value > counters_before.get(key, 0)
                    }
                    good = (
                        unharmed(before, during, MAX_P99_RATIO)
                        and peak.growth_mib <= MAX_GROWTH_MIB
                        and bool(increased)
                    )
                    harmful += not good
                    print(
                        f"{name}: {summary}; others {format_change(before, during)}; "
                        f"{peak.growth_mib:+.1f} MiB; {increased}{'' if good else ' FAILED'}",
                        flush=True,
                    )
    finally:
        if paced is not None:
            paced.stop()
        cluster.stop()
    return harmful


def main(argv: Sequence[str]) -> int:
    """Run the named floods, or all."""
    known = [*floods(), "half handshakes"]
    if unknown := set(argv) - set(known):
        print(f"no flood {', '.join(sorted(unknown))}; there are {', '.join(known)}")
        return 2
    raise_file_limit()
    names = argv or known
    harmful = drill(names)
    print(f"{len(names) - harmful} floods did no harm, {harmful} did")
    return 1 if harmful else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
