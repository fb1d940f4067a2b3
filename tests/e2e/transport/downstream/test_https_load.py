"""HTTPS while certificates change, with many unknown names, and with many idle clients."""

import contextlib
import json
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.proxy.log_line import MAX_SUCCESSES_PER_APP
from smartgw.telemetry.recent_requests import MAX_REQUESTS_PER_KIND
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clients.client_swarm import addresses
from tests.support.clients.tls import (
    TlsDownstream,
    client_context,
    https_settings,
    shared_ca,
    write_certificate,
)
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, seed_file, wait_until
from tests.support.processes.resources import raise_file_limit, resident
from tests.support.processes.servers import WAIT_TIMEOUT, Nats

pytestmark = pytest.mark.slow

REPLACEMENTS = 4
UNKNOWN_NAME_HANDSHAKES, WARMUP_HANDSHAKES = 20_000, 5_000
"""Total handshakes, and the warm-up handshakes before the first memory sample."""
MAX_GROWTH_BYTES = 256 * 1024
IDLE, SETTLED = 1_000, 200
OPENSSL_GROWTH_KIB = 12.0 if ssl.OPENSSL_VERSION_INFO >= (3, 5) else 0.0
"""A bare `SSLObject` takes 32 KiB in OpenSSL 3.6 and 21 in 3.0, mostly for its ML-KEM key."""
MAX_KIB_PER_CONNECTION = {1_024: 24.0 + OPENSSL_GROWTH_KIB, 65_536: 48.0 + OPENSSL_GROWTH_KIB}
LOCAL_CA = {"acme": {"directories": ["local"]}}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        yield cluster
        cluster.stop()


def test_no_client_fails_while_certificate_files_change(cluster: Cluster, tmp_path: Path) -> None:
    port, https = https_settings(tmp_path, files=[write_certificate(tmp_path, "site")])
    cluster.gateway(https)
    _assert_served_during_changes(
        cluster, port, shared_ca().root.decode(), lambda: write_certificate(tmp_path, "site")
    )


def test_no_client_fails_during_renewals(cluster: Cluster, tmp_path: Path) -> None:
    """Connect clients while the gateway renews its certificate from its internal CA."""
    port, https = https_settings(tmp_path, files=[])
    encryption = {"key_file": str(seed_file(tmp_path / "encryption.seed", "encryption"))}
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

    def change() -> None:
        gateway.internal(f"/api/v3/certificates/{BASE_DOMAIN}/renew", "POST")

    _assert_served_during_changes(cluster, port, list_certificates()["roots"][BASE_DOMAIN], change)


def _assert_served_during_changes(
    cluster: Cluster, port: int, root: str, change: Callable[[], object]
) -> None:
    """Use new and existing connections until each call of `change` has replaced the certificate."""
    hostname = cluster.host().hostname
    contexts = [ssl.create_default_context(cadata=root) for _ in range(2)]
    contexts[1].maximum_version = ssl.TLSVersion.TLSv1_2
    seen = set[bytes | None]()

    def connect(context: ssl.SSLContext) -> TlsDownstream:
        return TlsDownstream(("127.0.0.1", port), hostname, context=context)

    def sees_new_certificate() -> bool:
        before = len(seen)
        for context, existing in zip(contexts, (tls13, tls12), strict=True):
            with connect(context) as new:
                seen.add(new.socket.getpeercert(binary_form=True))
                for client in (new, existing):
                    client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
                    assert client.read_response().status == 200
        return len(seen) > before

    with connect(contexts[0]) as tls13, connect(contexts[1]) as tls12:
        seen.add(tls13.socket.getpeercert(binary_form=True))
        for _ in range(REPLACEMENTS):
            change()
            wait_until(sees_new_certificate)


def test_unknown_names_leave_no_state(cluster: Cluster, tmp_path: Path) -> None:
    """Request a different unknown name in every handshake, under an app's domain or not."""
    port, https = https_settings(tmp_path, files=[])
    resolver = Resolver(respond_nxdomain)
    gateway = cluster.gateway(
        {
            **https,
            **LOCAL_CA,
            "encryption": {"key_file": str(seed_file(tmp_path / "encryption.seed", "encryption"))},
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
    resolver.close()
    assert failed == 0
    assert resident(gateway) - before < MAX_GROWTH_BYTES
    assert "ordering" not in gateway.log()[len(log_before) :]
    assert not [query for query in resolver.queries if "n0" in query]


def _hello(name: str) -> bytes:
    """Return a ClientHello for `name`."""
    outgoing = ssl.MemoryBIO()
    client = client_context("http/1.1").wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


def test_idle_connections_use_little_memory(cluster: Cluster, tmp_path: Path) -> None:
    """Open connections that send one request and then stay idle."""

    def sized(connection: Connection, request: Request) -> None:
        connection.reply(bytes(int(request.raw_target[1:])))

    raise_file_limit()
    port, https = https_settings(tmp_path)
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

    # The log of recent requests grows every second until it is full. That memory would otherwise
    # be attributed to the connections, and more of it on a slower machine.
    with TlsDownstream(("127.0.0.1", port), hostname, context=context) as client:
        for _ in range(MAX_REQUESTS_PER_KIND):
            client.send(f"GET /1000 HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            assert client.read_response().status == 200
            time.sleep(1 / MAX_SUCCESSES_PER_APP)

    try:
        for size, max_kib in MAX_KIB_PER_CONNECTION.items():
            before = add(SETTLED, size)
            assert (add(IDLE, size) - before) / 1024 / IDLE <= max_kib
    finally:
        for client in persistent_clients:
            client.close()
