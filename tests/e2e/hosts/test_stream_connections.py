"""Hosts do not reuse a connection to the app after an event stream."""

from collections.abc import Iterator

import pytest

from tests.support.apps.upstreams import Connection, Upstream
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar
from tests.support.hosts.tunnel_hosts import tunneled_host


def closes_after_a_stream(connection: Connection) -> None:
    """Behave like llama-server, with the close arriving just after the next request."""
    connection.request()
    connection.send(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"e\r\ndata: [DONE]\n\n\r\n0\r\n\r\n"
    )
    connection.request()
    connection.close()


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    cluster = Cluster()
    try:
        yield cluster.gateway()
    finally:
        cluster.stop()


def statuses(gateway: Gateway, hostname: str) -> list[int]:
    return [gateway.request(hostname, "/", "POST").status for _ in range(4)]


def test_sidecar_does_not_reuse_stream_connection(gateway: Gateway) -> None:
    cluster = gateway.cluster
    app = cluster.new_app()
    server = Upstream(closes_after_a_stream)
    try:
        with Sidecar(cluster, cluster.new_host_id(), [app], server.port, raw=False):
            assert statuses(gateway, f"{app}.{BASE_DOMAIN}") == [200] * 4
    finally:
        server.close()


def test_tunnel_does_not_reuse_stream_connection(gateway: Gateway) -> None:
    with tunneled_host(gateway.cluster, gateway, script=closes_after_a_stream) as host:
        assert statuses(gateway, host.hostname) == [200] * 4
