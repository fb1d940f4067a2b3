"""Measures what certificates and idle TLS clients cost a gateway.

Run it with `python -m tests.e2e.drills.https swaps|renewals|strangers|names|idle`. It exits with 1
if a handshake or request fails, or if a limit is exceeded.

`swaps`: 2,000 handshakes while a certificate file is replaced every second.
`renewals`: the same while the gateway renews its certificate every second.
`strangers`: 100,000 handshakes, each for a different unknown name.
`names`: startup time with 10,000 certificates compared to one.
`idle`: memory per connection after a 1 KiB and a 64 KiB response.
"""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.e2e.drills.clients import addresses
from tests.e2e.drills.machine import MIB, cpu, many_files, resident
from tests.support.dns.resolvers import Resolver, missing
from tests.support.gateway import BASE_DOMAIN, Cluster, seed_file, wait_until
from tests.support.raw_http import InvalidResponse
from tests.support.servers import PATIENCE, Nats
from tests.support.tls import TlsDownstream, authority, serving_https, trusting, write_certificate
from tests.support.upstreams import Connection, Request, each

HANDSHAKES, RATE = 2_000, 33.0
ROTATED = 4
"""Certificates for the same names, one of which is replaced each second. A gateway reads a file
only after it has been unchanged for a second.
"""
STRANGERS, USED_TO = 100_000, 10_000
"""Total handshakes, and the warm-up handshakes before the first memory sample."""
MOST_MIB = 1.0
NAMES = 10_000
MOST_SECONDS = 3.0
"""CPU time allowed for these certificates at startup. Two thirds goes to parsing settings."""
IDLE, SETTLED = 1_000, 200
MOST_KIB = {1_024: 24.0, 65_536: 48.0}


def swaps(cluster: Cluster, folder: Path) -> bool:
    """Connect clients while the certificate files change."""
    files = [write_certificate(folder, f"site-{number}") for number in range(ROTATED)]
    port, https = serving_https(folder, files=files)
    cluster.gateway(https)

    def change(number: int) -> None:
        write_certificate(folder, f"site-{number % ROTATED}")

    return _visited(cluster, port, authority().root.decode(), change)


def renewals(cluster: Cluster, folder: Path) -> bool:
    """Connect clients while the gateway renews its certificate from its internal CA."""
    port, https = serving_https(folder, files=[], authorities=["local"])
    vault = {"key_file": str(seed_file(folder / "vault.seed", "vault"))}
    gateway = cluster.gateway({**https, "encryption": vault, "processes": {"workers": 2}})

    def told() -> dict[str, Any]:
        found: dict[str, Any] = json.loads(gateway.internal("/api/v3/certificates")[1])
        return found

    wait_until(lambda: {one["state"] for one in told()["certificates"]} == {"valid"})

    def change(_: int) -> None:
        gateway.internal(f"/api/v3/certificates/{BASE_DOMAIN}/renew", "POST")

    return _visited(cluster, port, told()["roots"][BASE_DOMAIN], change)


def _visited(cluster: Cluster, port: int, root: str, change: Callable[[int], None]) -> bool:
    """Return whether all clients are served while `change` is called each second."""
    hostname = cluster.host().hostname
    request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode()
    contexts = [ssl.create_default_context(cadata=root) for _ in range(2)]
    contexts[1].maximum_version = ssl.TLSVersion.TLSv1_2
    over = threading.Event()

    def swap() -> None:
        number = 0
        while not over.wait(1.0):
            change(number)
            number += 1

    def connect(number: int) -> TlsDownstream:
        return TlsDownstream(("127.0.0.1", port), hostname, context=contexts[number % 2])

    def served(client: TlsDownstream) -> bool:
        try:
            client.send(request)
            return client.read_response().status == 200
        except (OSError, InvalidResponse):
            return False

    swapping = threading.Thread(target=swap)
    swapping.start()
    shown = set[object]()
    failed = broken = 0
    kept = [connect(number) for number in range(10)]
    start = time.monotonic()
    try:
        for number in range(HANDSHAKES):
            time.sleep(max(0.0, start + number / RATE - time.monotonic()))
            broken += not served(kept[number % len(kept)])
            try:
                client = connect(number)
            except OSError as error:
                failed += 1
                print(f"handshake {number}: {error}")
                continue
            with client:
                shown.add((client.socket.getpeercert() or {})["serialNumber"])
                broken += not served(client)
    finally:
        over.set()
        swapping.join()
        for client in kept:
            client.close()
    print(
        f"{HANDSHAKES} handshakes over {time.monotonic() - start:.0f} s met {len(shown)} "
        f"certificates: {failed} failed, {broken} of {2 * HANDSHAKES} requests broken"
    )
    return not failed and not broken and len(shown) > ROTATED


def strangers(cluster: Cluster, folder: Path) -> bool:
    """Request a different unknown name in every handshake, under an app's domain or not."""
    port, https = serving_https(folder, files=[], authorities=["local"])
    resolver = Resolver(missing)
    gateway = cluster.gateway(
        {
            **https,
            "encryption": {"key_file": str(seed_file(folder / "vault.seed", "vault"))},
            "domains": {"resolvers": ["{}:{}".format(*resolver.address)]},
        }
    )
    wait_until(lambda: gateway.log().count(" is in force") >= 2)
    unknown, known = b"\x15", b"\x16"  # TLS record types: alert and handshake
    asked = (
        (_hello("n0000000.example.com"), unknown),
        (_hello(f"www.n0000000.{BASE_DOMAIN}"), unknown),
        (_hello(f"n0000000.{BASE_DOMAIN}"), known),
    )
    sources = addresses(20)

    def wrong(numbers: range) -> int:
        """Connect once per number and return the count of unexpected responses."""
        count = 0
        for number in numbers:
            hello, answer = asked[number % len(asked)]
            source = (sources[number % len(sources)], 0)
            with socket.create_connection(("127.0.0.1", port), PATIENCE, source) as client:
                client.sendall(hello.replace(b"n0000000", b"n%07d" % number))
                count += client.recv(1) != answer
        return count

    said = gateway.log()
    failed = wrong(range(USED_TO))
    before = resident(gateway)
    failed += wrong(range(USED_TO, STRANGERS))
    grown = (resident(gateway) - before) / MIB
    told = gateway.log()[len(said) :].splitlines()
    orders = sum("ordering" in line for line in told)
    looked_up = sum("n0" in question for question in resolver.asked)
    resolver.close()
    print(
        f"{STRANGERS} handshakes, each for another name: {failed} wrong answers, {orders} orders, "
        f"{looked_up} look-ups, {len(told)} lines in the log, memory {grown:+.2f} MiB"
    )
    return not failed and not orders and not looked_up and grown < MOST_MIB


def _hello(name: str) -> bytes:
    """Return a ClientHello for `name`."""
    said = ssl.MemoryBIO()
    client = trusting("http/1.1").wrap_bio(ssl.MemoryBIO(), said, server_hostname=name)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return said.read()


def names(cluster: Cluster, folder: Path) -> bool:
    """Alternately start gateways with one certificate and with many."""
    many = [
        write_certificate(folder, str(number), [f"n{number}.{BASE_DOMAIN}"])
        for number in range(NAMES)
    ]
    one = [write_certificate(folder)]
    took: dict[int, list[tuple[float, float]]] = {1: [], NAMES: []}
    for _ in range(3):
        for count, files in ((1, one), (NAMES, one + many)):
            _, https = serving_https(folder, files=files)
            start = time.monotonic()
            gateway = cluster.gateway(https)
            took[count].append((time.monotonic() - start, cpu(gateway)))
            gateway.stop()
    (_, alone), (_, all_of_them) = (
        [statistics.median(column) for column in zip(*rows, strict=True)] for rows in took.values()
    )
    for count, rows in took.items():
        print(f"{count} names: " + ", ".join(f"{wall:.2f} s ({own:.2f} CPU)" for wall, own in rows))
    print(f"{NAMES} certificates take {all_of_them - alone:+.2f} s of CPU")
    return bool(all_of_them - alone <= MOST_SECONDS)


def idle(cluster: Cluster, folder: Path) -> bool:
    """Open connections that send one request and then stay idle."""

    def sized(connection: Connection, request: Request) -> None:
        connection.reply(bytes(int(request.raw_target[1:])))

    port, https = serving_https(folder)
    gateway = cluster.gateway(https)
    hostname = cluster.host(each(sized)).hostname
    context, sources = trusting("http/1.1"), addresses(10)
    kept: list[TlsDownstream] = []

    def add(count: int, size: int) -> int:
        """Open `count` connections and return the gateway's resident memory."""
        for number in range(count):
            client = TlsDownstream(
                ("127.0.0.1", port), hostname, context=context, source=sources[number % 10]
            )
            kept.append(client)
            client.send(f"GET /{size} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            assert len(client.read_response().body) == size
            client.received.clear()
        time.sleep(1.0)
        return gateway.rss()

    good = True
    figures = []
    for size, most in MOST_KIB.items():
        before = add(SETTLED, size)
        cost = (add(IDLE, size) - before) / 1024 / IDLE
        good = good and cost <= most
        figures.append(f"{cost:.1f} KiB after {size // 1024} KiB (at most {most:.0f})")
    for client in kept:
        client.close()
    print(f"an idle TLS connection costs {', '.join(figures)}")
    return good


DRILLS = {
    "swaps": swaps,
    "renewals": renewals,
    "strangers": strangers,
    "names": names,
    "idle": idle,
}


def main(argv: Sequence[str]) -> int:
    """Run one drill."""
    if len(argv) != 1 or argv[0] not in DRILLS:
        print(__doc__, file=sys.stderr)
        return 2
    many_files()
    nats = Nats(jetstream=argv[0] in ("renewals", "strangers")).start()
    cluster = Cluster(nats=nats, enrolled=4)
    try:
        with tempfile.TemporaryDirectory(prefix="tls-") as folder:
            return 0 if DRILLS[argv[0]](cluster, Path(folder)) else 1
    finally:
        cluster.stop()
        nats.stop()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
