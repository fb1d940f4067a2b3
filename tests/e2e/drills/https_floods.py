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
from tests.e2e.drills.clients import Many, addresses
from tests.e2e.drills.http2 import PREFACE, frame, head, literal, request
from tests.e2e.drills.machine import Peak, alone, change, many_files, metrics, unharmed
from tests.e2e.drills.paced import Paced
from tests.support.gateway import Cluster, Gateway
from tests.support.tls import TlsDownstream, serving_https, trusting

MOST_MIB = 32.0
MOST_RATIO = 2.0
SECONDS = 6.0
HALF_HANDSHAKES = 10_000
_ADDRESSES = 20
_BATCH = 400


@dataclass(frozen=True, slots=True)
class Flood:
    """An attack's initial and repeated bytes, and the counter that it must increase."""

    begin: bytes
    again: bytes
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
    flooded = "smartgw_http2_floods_total"
    post = begin + frame(http2.HEADERS, http2.END_HEADERS, 1, head(method=b"POST"))
    narrow = PREFACE + frame(http2.SETTINGS, 0, 0, struct.pack(">HI", 4, 1))
    asked = b"".join(request(head(), n) for n in range(1, 201, 2))
    wider = b"".join(frame(http2.WINDOW, 0, n, struct.pack(">I", 1)) for n in range(1, 201, 2))
    continued = frame(http2.CONTINUATION, 0, 1, literal(b"a", b"b"))
    return {
        "resets": Flood(begin, _resets(), flooded),
        "CONTINUATION": Flood(
            begin + frame(http2.HEADERS, 0, 1, head()), continued * _BATCH, flooded
        ),
        "empty DATA": Flood(post, frame(http2.DATA, 0, 1) * _BATCH, flooded),
        "PING": Flood(begin, frame(http2.PING, 0, 0, bytes(8)) * _BATCH, flooded),
        "SETTINGS": Flood(begin, settings * _BATCH, flooded),
        "windows of one byte": Flood(narrow + asked, wider, flooded),
        "heads of 1 MiB": Flood(begin, _large_head(), flooded),
    }


class Attackers:
    """Sends a flood over successive connections from many addresses."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._context = trusting("h2")
        self.connections = self.sent = 0

    def attack(self, flood: Flood, source: str, until: float) -> None:
        """Flood one connection until the gateway closes it or time runs out."""
        with contextlib.suppress(OSError), self._connect(source) as client:
            self.connections += 1
            client.socket.settimeout(1.0)
            client.send(flood.begin)
            while time.monotonic() < until:
                client.send(flood.again)
                self.sent += len(flood.again)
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


def half_handshakes(gateway: Gateway, port: int, peak: Peak) -> int:
    """Start 10,000 handshakes with a ClientHello and never continue them."""
    outgoing = ssl.MemoryBIO()
    tls = trusting("h2").wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="x.smart-app.test")
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    hello = outgoing.read()
    many = Many(port)
    try:
        for _ in range(20):
            many.add(HALF_HANDSHAKES // 20, addresses(_ADDRESSES), hello, 4_000)
            many.look()
            peak.look()
        return many.ended + many.open + many.refused
    finally:
        many.close()


def drill(names: Sequence[str]) -> int:
    """Run the floods and return how many exceeded a limit."""
    cluster = Cluster(enrolled=8)
    paced = None
    harmful = 0
    try:
        with tempfile.TemporaryDirectory() as folder:
            port, https = serving_https(Path(folder))
            with alone(cluster, https) as gateway:
                # A flood saturates the core, and the kernel then throttles a real-time process for
                # 50 ms per second.
                os.sched_setscheduler(gateway.pid, os.SCHED_OTHER, os.sched_param(0))
                cluster.host(app="shop")
                paced = Paced(cluster, gateway, source="127.0.1.1")
                attackers = Attackers(port)
                for name in names:
                    before, counted, peak = paced.during(3.0), metrics(gateway), Peak(gateway)
                    paced.phase()
                    if name == "half handshakes":
                        counter = "smartgw_tls_handshake_failures_total"
                        said = f"{half_handshakes(gateway, port, peak)} connections"
                    else:
                        flood = floods()[name]
                        counter = flood.counter
                        attackers.connections = attackers.sent = 0
                        until = time.monotonic() + SECONDS
                        while time.monotonic() < until:
                            for source in addresses(_ADDRESSES):
                                attackers.attack(flood, source, until)
                                peak.look()
                        said = f"{attackers.connections} connections, {attackers.sent >> 20} MiB"
                    during = paced.phase()
                    risen = {
                        key: int(value - counted.get(key, 0))
                        for key, value in metrics(gateway).items()
                        if key.startswith((counter, "smartgw_gateway_errors_total"))
                        and value > counted.get(key, 0)
                    }
                    good = (
                        unharmed(before, during, MOST_RATIO)
                        and peak.grown <= MOST_MIB
                        and bool(risen)
                    )
                    harmful += not good
                    print(
                        f"{name}: {said}; others {change(before, during)}; "
                        f"{peak.grown:+.1f} MiB; {risen}{'' if good else ' FAILED'}",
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
    many_files()
    names = argv or known
    harmful = drill(names)
    print(f"{len(names) - harmful} floods did no harm, {harmful} did")
    return 1 if harmful else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
