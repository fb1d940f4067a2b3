"""Slow uploads through a gateway, to an app with a single worker."""

import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.apps.upstreams import Connection, Upstream
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.hosts.tunnel_hosts import TunnelHostProcess

BODY = bytes(range(256)) * 4_000  # many flow control windows


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    instance = cluster.gateway()
    yield instance
    instance.stop()


@pytest.mark.parametrize("kind", ["sidecar", "tunnel"])
def test_a_slow_upload_occupies_no_worker(cluster: Cluster, gateway: Gateway, kind: str) -> None:
    worker = threading.Lock()

    def serve(connection: Connection) -> None:
        request = connection.head()
        with worker:
            if request.header("expect"):
                connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
            connection.read_body(request)
            connection.reply(request.body, "200 OK", "Connection: close")

    app_id, host_id = cluster.new_app(), cluster.new_host_id()
    hostname = f"{app_id}.{BASE_DOMAIN}"
    url = f"http://127.0.0.1:{gateway.port}"
    with (
        closing(Upstream(serve)) as app,
        Sidecar(cluster, host_id, [app_id], app.port, raw=False)
        if kind == "sidecar"
        else TunnelHostProcess(cluster, app_id, host_id, app.port, url),
        gateway.downstream() as client,
    ):
        wait_until(lambda: gateway.request(hostname).status == 200)
        head = f"PUT / HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: {len(BODY)}\r\n"
        client.send(f"{head}Expect: 100-continue\r\n\r\n".encode())
        assert client.head().status == 100
        client.send(BODY[:-1])
        assert gateway.request(hostname, "/", "POST", body=BODY).body == BODY
        client.send(BODY[-1:])
        answer = client.read_response()
        assert (answer.body, answer.interim) == (BODY, [])
