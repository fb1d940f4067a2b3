"""The HTTPS port presents the cluster's key to hosts, and serves them nothing else."""

import socket
import ssl
from collections.abc import Iterator
from http.client import HTTPResponse

import pytest

from smartgw_hosts.pinned_tls import host_client_context, peer_public_key, pinned_client_context
from smartgw_hosts.tunnel.handshake import PATH
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, MakeHost, identity_of, seed_file
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

API = f"api.{BASE_DOMAIN}"
PROXY_HEADER = b"PROXY TCP4 192.0.2.1 192.0.2.99 5 443\r\n"
LOAD_BALANCER = "127.0.0.9"


@pytest.fixture(scope="module")
def port(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    folder = tmp_path_factory.mktemp("tls")
    port = free_port()
    gateway = cluster.gateway(
        {
            "hostnames": [API],
            "listen": {"https": [f"127.0.0.1:{port}"], "proxy_protocol": True},
            "proxy": {"trusted_proxies": [f"{LOAD_BALANCER}/32"]},
            "certs": {"files": [write_certificate(folder, "api", [API])]},
            "identity": {"seed_file": str(seed_file(folder / "cluster.seed", "cluster"))},
        }
    )
    yield port
    gateway.stop()


def connect(
    port: int, context: ssl.SSLContext, source: str, header: bytes, name: str | None = None
) -> ssl.SSLSocket:
    plain = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT, (source, 0))
    plain.sendall(header)
    return context.wrap_socket(plain, server_hostname=name)


def status(tls: ssl.SSLSocket, hostname: str, path: str) -> int:
    tls.sendall(f"GET {path} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
    with HTTPResponse(tls) as response:
        response.begin()
        response.read()
        return response.status


@pytest.mark.parametrize(
    ("source", "header"),
    [(LOAD_BALANCER, PROXY_HEADER), (LOAD_BALANCER, b""), ("127.0.0.2", b"")],
    ids=["balanced", "direct-trusted", "direct"],
)
def test_a_host_gets_the_cluster_key_but_no_app(
    port: int, make_host: MakeHost, source: str, header: bytes
) -> None:
    app = make_host()
    with connect(port, host_client_context(), source, header, API) as tls:
        assert peer_public_key(tls) == identity_of("cluster").public_key
        assert status(tls, "127.0.0.1", PATH.decode()) == 200
        assert status(tls, app.hostname, "/") == 404
        assert status(tls, API, "/api/v3/whoami") == 404
        assert status(tls, API, "/api/v3/join/status") == 405


def test_only_the_load_balancer_can_name_a_client(port: int) -> None:
    with pytest.raises((ssl.SSLError, ConnectionError)):
        connect(port, host_client_context(), "127.0.0.2", PROXY_HEADER)


def test_a_client_without_sni_gets_a_placeholder_but_no_app(port: int, make_host: MakeHost) -> None:
    app = make_host()
    with connect(port, pinned_client_context(), LOAD_BALANCER, PROXY_HEADER) as tls:
        assert b"smartgw.invalid" in (tls.getpeercert(binary_form=True) or b"")
        assert status(tls, app.hostname, "/") == 404
        assert status(tls, API, "/api/v3/whoami") == 404
