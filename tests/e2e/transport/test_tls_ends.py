"""Hosts and clients that close TLS early or violate the protocol."""

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from smartgw_certs.local import new_local_ca
from smartgw_hosts.protocol.challenge import ChallengeResponder
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Script,
    accept_websocket,
    per_request,
    serve,
)
from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import client_context, https_get, https_settings
from tests.support.clients.tls_records import TlsRecords, enable_forging
from tests.support.clusters.rules_clusters import URL_HOSTNAME
from tests.support.gateways.gateway import Cluster, Host, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT

_EMPTY_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
_MAX_CONNECTIONS = 40
# Handshake message headers: a type followed by the payload length (RFC 8446 4).
_PARTIAL_TICKET = b"\x04\0\1\0"
_PARTIAL_KEY_UPDATE = b"\x18\0\0\1"
_HELLO_REQUEST = b"\0\0\0\0"
_CLIENT_HELLO = b"\1\0\0\0"


class Site:
    """A gateway that uses TLS with both clients and hosts."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        authority = new_local_ca("tests of hosts", URL_HOSTNAME, time.time())
        ca, pem = folder / "hosts.pem", folder / "host.pem"
        ca.write_bytes(authority.root)
        pem.write_bytes(b"".join(authority.sign([URL_HOSTNAME], time.time())))
        self._pem = pem
        self._folder = folder
        self.port, https = https_settings(folder)
        self.gateway = cluster.gateway(
            {
                **https,
                "upstream": {"tls_ca": ca.read_text()},
                "limits": {"connections": _MAX_CONNECTIONS},
                "timeouts": {"request_headers": 600.0, "keepalive": 600.0},
            }
        )

    def host(
        self, script: Script = serve, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
    ) -> Host:
        """Start a host whose connections use `TlsRecords` as their socket."""
        context = enable_forging(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), self._folder)
        context.load_cert_chain(self._pem)
        context.maximum_version = version

        def over_tls(connection: Connection) -> None:
            connection.socket = cast("socket.socket", TlsRecords(connection.socket, context))
            script(connection)

        def responder(host: Host) -> ChallengeResponder:
            host.address = f"https://{URL_HOSTNAME}:{host.upstream.port}"
            return host.default_responder()

        return self.gateway.cluster.host(over_tls, responder=responder)

    @contextlib.contextmanager
    def client(self, context: ssl.SSLContext, hostname: str) -> Iterator[TlsRecords]:
        """Open a client connection and complete its handshake."""
        with socket.create_connection(("127.0.0.1", self.port), WAIT_TIMEOUT) as sock:
            yield TlsRecords(sock, context, hostname)


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    instance = Site(cluster, tmp_path_factory.mktemp("tls"))
    yield instance
    instance.gateway.stop()


def records(connection: Connection) -> TlsRecords:
    return cast("TlsRecords", connection.socket)


def post(host: Host, length: int = 0) -> bytes:
    return f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: {length}\r\n\r\n".encode()


def test_early_response_survives_immediate_host_close(site: Site) -> None:
    """The response reaches the client even if the gateway's next write fails with a reset."""

    def refuse(connection: Connection) -> None:
        connection.head()
        connection.reply(b"too large", "413 Content Too Large", "Connection: close")

    host = site.host(refuse)
    for _ in range(20):
        with site.gateway.downstream() as client:
            with contextlib.suppress(OSError):
                client.send(post(host, 100_000_000), bytes(2_000_000))
            assert client.read_response("POST").status == 413


def test_connection_is_not_reused_after_close_notify(site: Site) -> None:
    """The connection is not reused for the next write, even though its socket is
    still open.
    """

    def respond_once(connection: Connection) -> None:
        connection.request()
        tls = records(connection)
        tls.plain.sendall(tls.seal(_EMPTY_RESPONSE) + tls.close_notify())
        connection.wait_closed()

    host = site.host(respond_once)
    with site.gateway.downstream() as client:
        client.send(post(host) * 2)
        assert [client.read_response("POST").status for _ in range(2)] == [200, 200]


def test_half_close_reaches_a_host(site: Site) -> None:
    """A half-close is forwarded as close_notify, and the host can keep sending."""

    def echo_at_end(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        connection.send(*iter(lambda: connection.socket.recv(65_536), b""))
        records(connection).plain.sendall(records(connection).close_notify())

    host = site.host(per_request(echo_at_end))
    with site.gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.head().status == 101
        client.send(b"\x82\x04last")
        client.half_close()
        assert client.read_to_end() == b"\x82\x04last"


def test_partial_handshake_message_closes_connection(site: Site, tmp_path: Path) -> None:
    """A partial handshake message blocks writes, so the connection is closed without log
    noise.
    """

    def stall(connection: Connection) -> None:
        connection.request()
        tls = records(connection)
        tls.plain.sendall(tls.seal(_EMPTY_RESPONSE) + tls.forge(_PARTIAL_TICKET))
        connection.wait_closed()

    host = site.host(stall)
    with site.gateway.downstream() as plain:
        plain.send(post(host) * 2)
        assert [plain.read_response("POST").status for _ in range(2)] == [200, 502]
    with site.client(enable_forging(client_context(), tmp_path), host.hostname) as client:
        client.plain.sendall(client.seal(post(host)) + client.forge(_PARTIAL_KEY_UPDATE))
        with pytest.raises((EOFError, ConnectionResetError)):
            client.recv(1)
    site.gateway.wait_for_routing_table()
    assert "Traceback" not in site.gateway.log()


def test_client_that_renegotiates_is_disconnected(site: Site, tmp_path: Path) -> None:
    """A client that renegotiates TLS is disconnected, so unread alerts cannot pile up."""
    context = enable_forging(client_context(), tmp_path)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with site.client(context, "x.smart-app.test") as client:
        client.plain.sendall(client.forge(_CLIENT_HELLO))
        assert client.plain.recv(1_024)[:1] == b"\x15"  # an alert (RFC 5246 6.2.1)
        assert not client.plain.recv(1_024)


def test_a_host_that_renegotiates_during_an_upload(site: Site) -> None:
    """TLS renegotiation by a host aborts an upload, and the log explains why."""
    started = threading.Event()

    def renegotiate(connection: Connection) -> None:
        connection.head()
        tls = records(connection)
        tls.plain.sendall(tls.forge(_HELLO_REQUEST))
        tls.plain.recv(1)  # first byte of the gateway's ClientHello
        started.set()
        while tls.plain.recv(65_536):
            pass

    host = site.host(renegotiate, ssl.TLSVersion.TLSv1_2)
    with site.gateway.downstream() as client:
        client.send(post(host, 4))
        assert started.wait(WAIT_TIMEOUT)
        client.send(b"body")
        assert client.read_response("POST").status == 502
    wait_until(lambda: f"{URL_HOSTNAME} renegotiated TLS" in site.gateway.log())


def test_handshakes_from_one_address_cannot_take_all_connections(site: Site) -> None:
    """One address's handshakes cannot take all connections, even with a low limit."""
    host = site.host()
    with contextlib.ExitStack() as idle_clients:
        for _ in range(2 * _MAX_CONNECTIONS):
            idle_clients.enter_context(Downstream(("127.0.0.1", site.port), source="127.0.0.9"))
        assert https_get(site.gateway, site.port, host.hostname).status == 200
