"""Floods over TLS and HTTP/2: does anybody else notice, and does a metric tell of them?

`python -m tests.e2e.drills.https_floods [NAME ...]`. Clients from 20 addresses connect again and
again and send what costs a gateway more than them. Prints for each flood what others were served
meanwhile, how much memory the gateway took, and which counters rose; exit code 1 when a request of
others failed, their p99 more than doubled, memory grew by over 32 MiB, or no counter names it.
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
    """`begin` is sent once on each connection, then `again` until it ends; `counter` rises."""

    begin: bytes
    again: bytes
    counter: str


def _resets() -> bytes:
    cancel = struct.pack(">I", 8)
    numbers = range(1, 6_001, 2)
    return b"".join(request(head(), n) + frame(http2.RST_STREAM, 0, n, cancel) for n in numbers)


def _large_head() -> bytes:
    """A head of 1 MiB in as few frames as may be."""
    field = literal(b"x", b"y" * 16_000)
    first = frame(http2.HEADERS, http2.END_STREAM, 1, head())
    return first + frame(http2.CONTINUATION, 0, 1, field) * 65 + frame(9, 4, 1)


def floods() -> dict[str, Flood]:
    """Each flood by its name."""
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
    """Connects from many addresses, and sends a flood on one connection after the other."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._context = trusting("h2")
        self.connections = self.sent = 0

    def attack(self, flood: Flood, source: str, until: float) -> None:
        """One connection, until the gateway ends it or it is time."""
        with contextlib.suppress(OSError), self._connect(source) as client:
            self.connections += 1
            client.socket.settimeout(1.0)
            client.send(flood.begin)
            while time.monotonic() < until:
                client.send(flood.again)
                self.sent += len(flood.again)
                # Who does not read is soon held back; then nothing is a flood.
                while client.readable(0) and client.receive():
                    client.buffer.clear()
                    client.got.clear()
                if client.ended:
                    return

    def _connect(self, source: str) -> TlsDownstream:
        return TlsDownstream(
            ("127.0.0.1", self._port), http2.HOSTNAME.decode(), context=self._context, source=source
        )


def half_handshakes(gateway: Gateway, port: int, peak: Peak) -> int:
    """Begin 10,000 handshakes with a ClientHello, and say no more."""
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
    """Run the floods; returns how many did harm."""
    cluster = Cluster(enrolled=8)
    paced = None
    harmful = 0
    try:
        with tempfile.TemporaryDirectory() as folder:
            port, https = serving_https(Path(folder))
            with alone(cluster, https) as gateway:
                # A flood takes the whole core, and the kernel stops a real-time process that does
                # so for 50 ms each second.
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
