"""Measures what certificates and idle TLS clients cost a gateway.

Run it with `python -m tests.e2e.drills.https swaps|renewals|unknown-names|names|idle`. It exits
with 1 if a handshake or request fails, or if a limit is exceeded.

`swaps`: 2,000 handshakes while a certificate file is replaced every second.
`renewals`: the same while the gateway renews its certificate every second.
`unknown-names`: 100,000 handshakes, each for a different unknown name.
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

from tests.support.client_swarm import addresses
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.gateway import BASE_DOMAIN, Cluster, seed_file, wait_until
from tests.support.raw_http import InvalidResponse
from tests.support.resources import MIB, cpu, raise_file_limit, resident
from tests.support.servers import WAIT_TIMEOUT, Nats
from tests.support.tls import (
    TlsDownstream,
    client_context,
    https_settings,
    shared_ca,
    write_certificate,
)
from tests.support.upstreams import Connection, Request, per_request

HANDSHAKES, RATE = 2_000, 33.0
ROTATED = 4
"""Certificates for the same names, one of which is replaced each second. A gateway reads a file
only after it has been unchanged for a second.
"""
UNKNOWN_NAME_HANDSHAKES, WARMUP_HANDSHAKES = 100_000, 10_000
"""Total handshakes, and the warm-up handshakes before the first memory sample."""
MAX_GROWTH_MIB = 1.0
NAMES = 10_000
MAX_STARTUP_CPU_SECONDS = 3.0
"""CPU time allowed for these certificates at startup. Two thirds goes to parsing settings."""
IDLE, SETTLED = 1_000, 200
MAX_KIB_PER_CONNECTION = {1_024: 24.0, 65_536: 48.0}
LOCAL_CA = {"acme": {"directories": ["local"]}}


def swaps(cluster: Cluster, folder: Path) -> bool:
    """Connect clients while the certificate files change."""
    files = [write_certificate(folder, f"site-{number}") for number in range(ROTATED)]
    port, https = https_settings(folder, files=files)
    cluster.gateway(https)

    def change(number: int) -> None:
        write_certificate(folder, f"site-{number % ROTATED}")

    return _serves_during_changes(cluster, port, shared_ca().root.decode(), change)


def renewals(cluster: Cluster, folder: Path) -> bool:
    """Connect clients while the gateway renews its certificate from its internal CA."""
    port, https = https_settings(folder, files=[])
    encryption = {"key_file": str(seed_file(folder / "vault.seed", "vault"))}
    gateway = cluster.gateway(
        {**https, **LOCAL_CA, "encryption": encryption, "processes": {"workers": 2}}
    )

    def list_certificates() -> dict[str, Any]:
        found: dict[str, Any] = json.loads(gateway.internal("/api/v3/certificates")[1])
        return found

    wait_until(
        lambda: (
            {certificate["state"] for certificate in list_certificates()["certificates"]}
            == {"valid"}
        )
    )

    def change(_: int) -> None:
        gateway.internal(f"/api/v3/certificates/{BASE_DOMAIN}/renew", "POST")

    return _serves_during_changes(cluster, port, list_certificates()["roots"][BASE_DOMAIN], change)


def _serves_during_changes(
    cluster: Cluster, port: int, root: str, change: Callable[[int], None]
) -> bool:
    """Return whether all clients are served while `change` is called each second."""
    hostname = cluster.host().hostname
    request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode()
    contexts = [ssl.create_default_context(cadata=root) for _ in range(2)]
    contexts[1].maximum_version = ssl.TLSVersion.TLSv1_2
    stopping = threading.Event()

    def swap() -> None:
        number = 0
        while not stopping.wait(1.0):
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
    seen_certificates = set[object]()
    failed = broken = 0
    persistent_clients = [connect(number) for number in range(10)]
    start = time.monotonic()
    try:
        for number in range(HANDSHAKES):
            time.sleep(max(0.0, start + number / RATE - time.monotonic()))
            broken += not served(persistent_clients[number % len(persistent_clients)])
            try:
                client = connect(number)
            except OSError as error:
                failed += 1
                print(f"handshake {number}: {error}")
                continue
            with client:
                seen_certificates.add((client.socket.getpeercert() or {})["serialNumber"])
                broken += not served(client)
    finally:
        stopping.set()
        swapping.join()
        for client in persistent_clients:
            client.close()
    print(
        f"{HANDSHAKES} handshakes over {time.monotonic() - start:.0f} s met "
        f"{len(seen_certificates)} "
        f"certificates: {failed} failed, {broken} of {2 * HANDSHAKES} requests broken"
    )
    return not failed and not broken and len(seen_certificates) > ROTATED


def unknown_names(cluster: Cluster, folder: Path) -> bool:
    """Request a different unknown name in every handshake, under an app's domain or not."""
    port, https = https_settings(folder, files=[])
    resolver = Resolver(respond_nxdomain)
    gateway = cluster.gateway(
        {
            **https,
            **LOCAL_CA,
            "encryption": {"key_file": str(seed_file(folder / "vault.seed", "vault"))},
            "domains": {"resolvers": ["{}:{}".format(*resolver.address)]},
        }
    )
    wait_until(lambda: gateway.log().count(" is active") >= 2)
    unknown, known = b"\x15", b"\x16"  # TLS record types: alert and handshake
    probes = (
        (_hello("n0000000.example.com"), unknown),
        (_hello(f"www.n0000000.{BASE_DOMAIN}"), unknown),
        (_hello(f"n0000000.{BASE_DOMAIN}"), known),
    )
    sources = addresses(20)

    def count_wrong_responses(numbers: range) -> int:
        """Connect once per number and return the count of unexpected responses."""
        count = 0
        for number in numbers:
            hello, answer = probes[number % len(probes)]
            source = (sources[number % len(sources)], 0)
            with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT, source) as client:
                client.sendall(hello.replace(b"n0000000", b"n%07d" % number))
                count += client.recv(1) != answer
        return count

    log_before = gateway.log()
    failed = count_wrong_responses(range(WARMUP_HANDSHAKES))
    before = resident(gateway)
    failed += count_wrong_responses(range(WARMUP_HANDSHAKES, UNKNOWN_NAME_HANDSHAKES))
    growth_mib = (resident(gateway) - before) / MIB
    new_log_lines = gateway.log()[len(log_before) :].splitlines()
    orders = sum("ordering" in line for line in new_log_lines)
    looked_up = sum("n0" in query for query in resolver.queries)
    resolver.close()
    print(
        f"{UNKNOWN_NAME_HANDSHAKES} handshakes, each for another name: {failed} wrong answers, "
        f"{orders} orders, "
        f"{looked_up} look-ups, {len(new_log_lines)} lines in the log, memory {growth_mib:+.2f} MiB"
    )
    return not failed and not orders and not looked_up and growth_mib < MAX_GROWTH_MIB


def _hello(name: str) -> bytes:
    """Return a ClientHello for `name`."""
    log_before = ssl.MemoryBIO()
    client = client_context("http/1.1").wrap_bio(ssl.MemoryBIO(), log_before, server_hostname=name)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return log_before.read()


def names(cluster: Cluster, folder: Path) -> bool:
    """Alternately start gateways with one certificate and with many."""
    many = [
        write_certificate(folder, str(number), [f"n{number}.{BASE_DOMAIN}"])
        for number in range(NAMES)
    ]
    certificate = [write_certificate(folder)]
    timings: dict[int, list[tuple[float, float]]] = {1: [], NAMES: []}
    for _ in range(3):
        for count, files in ((1, certificate), (NAMES, certificate + many)):
            _, https = https_settings(folder, files=files)
            start = time.monotonic()
            gateway = cluster.gateway(https)
            timings[count].append((time.monotonic() - start, cpu(gateway)))
            gateway.stop()
    (_, single_cpu), (_, many_cpu) = (
        [statistics.median(column) for column in zip(*rows, strict=True)]
        for rows in timings.values()
    )
    for count, rows in timings.items():
        print(
            f"{count} names: "
            + ", ".join(f"{wall:.2f} s ({cpu_seconds:.2f} CPU)" for wall, cpu_seconds in rows)
        )
    print(f"{NAMES} certificates take {many_cpu - single_cpu:+.2f} s of CPU")
    return bool(many_cpu - single_cpu <= MAX_STARTUP_CPU_SECONDS)


def idle(cluster: Cluster, folder: Path) -> bool:
    """Open connections that send one request and then stay idle."""

    def sized(connection: Connection, request: Request) -> None:
        connection.reply(bytes(int(request.raw_target[1:])))

    port, https = https_settings(folder)
    gateway = cluster.gateway(https)
    hostname = cluster.host(per_request(sized)).hostname
    context, sources = client_context("http/1.1"), addresses(10)
    persistent_clients: list[TlsDownstream] = []

    def add(count: int, size: int) -> int:
        """Open `count` connections and return the gateway's resident memory."""
        for number in range(count):
            client = TlsDownstream(
                ("127.0.0.1", port), hostname, context=context, source=sources[number % 10]
            )
            persistent_clients.append(client)
            client.send(f"GET /{size} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            assert len(client.read_response().body) == size
            client.received.clear()
        time.sleep(1.0)
        return gateway.rss()

    good = True
    figures = []
    for size, max_kib in MAX_KIB_PER_CONNECTION.items():
        before = add(SETTLED, size)
        cost = (add(IDLE, size) - before) / 1024 / IDLE
        good = good and cost <= max_kib
        figures.append(f"{cost:.1f} KiB after {size // 1024} KiB (at most {max_kib:.0f})")
    for client in persistent_clients:
        client.close()
    print(f"an idle TLS connection costs {', '.join(figures)}")
    return good


DRILLS = {
    "swaps": swaps,
    "renewals": renewals,
    "unknown-names": unknown_names,
    "names": names,
    "idle": idle,
}


def main(argv: Sequence[str]) -> int:
    """Run one drill."""
    if len(argv) != 1 or argv[0] not in DRILLS:
        print(__doc__, file=sys.stderr)
        return 2
    raise_file_limit()
    nats = Nats(jetstream=argv[0] in ("renewals", "unknown-names")).start()
    cluster = Cluster(nats=nats, enrolled=4)
    try:
        with tempfile.TemporaryDirectory(prefix="tls-") as folder:
            return 0 if DRILLS[argv[0]](cluster, Path(folder)) else 1
    finally:
        cluster.stop()
        nats.stop()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
