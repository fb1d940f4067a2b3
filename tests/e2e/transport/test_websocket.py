"""WebSocket proxying: raw bytes are relayed only after a valid 101 response."""

import contextlib
import os
import threading

import pytest

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.gateways.gateway import Gateway, MakeHost, wait_until
from tests.support.hosts.tunnel_hosts import MakeAnyHost, TunneledHost
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.smoke


def echo(connection: Connection, request: Request) -> None:
    """Accept an upgrade and echo all bytes. Respond to other requests with a 200."""
    if not request.header_values("upgrade"):
        connection.reply(b"plain")
        return
    accept_websocket(connection, request)
    while True:
        if not connection.buffer:
            connection.receive()
        data = bytes(connection.buffer)
        connection.buffer.clear()
        connection.send(data)


def test_bytes_pass_both_ways(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """After a valid 101, bytes are relayed unchanged in both directions."""
    host = make_any_host(per_request(echo))
    sent = os.urandom(1 << 20)
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 101
        sender = threading.Thread(target=client.send, args=(sent,))
        sender.start()
        assert client.read_exactly(len(sent)) == sent
        sender.join()
    (request,) = host.upstream.requests
    assert request.header("upgrade").lower() == "websocket"
    assert "upgrade" in request.header("connection").lower()


@pytest.mark.parametrize(
    ("upgrade", "connection"),
    [("WebSocket", "Upgrade"), ("WEBSOCKET", "upgrade"), ("websocket", "keep-alive, Upgrade")],
)
def test_r30_upgrade_headers_are_case_insensitive(
    gateway: Gateway, make_host: MakeHost, upgrade: str, connection: str
) -> None:
    """R30: `Upgrade: WebSocket` and `Connection: keep-alive, upgrade` are case-insensitive."""
    host = make_host(per_request(echo))
    raw = HANDSHAKE.replace("Upgrade: websocket", f"Upgrade: {upgrade}")
    raw = raw.replace("Connection: Upgrade", f"Connection: {connection}")
    with gateway.downstream() as client:
        client.send(raw.format(hostname=host.hostname).encode())
        assert client.read_response().status == 101
        client.send(b"x")
        assert client.read_exactly(1) == b"x"


@pytest.mark.parametrize("upgrade", ["h2c", "TLS/1.0", "foo/2", "h2c, foo"])
def test_r30_other_upgrades_are_removed(
    gateway: Gateway, make_host: MakeHost, upgrade: str
) -> None:
    """R30, 3.6: for other protocols, the Upgrade header is removed and the request is proxied
    normally.
    """
    host = make_host(per_request(echo))
    answer = gateway.request(
        host.hostname, "/", "GET", "Connection: Upgrade, HTTP2-Settings", f"Upgrade: {upgrade}",
        "HTTP2-Settings: AAMAAABkAARAAAAAAAIAAAAA",
    )  # fmt: skip
    assert (answer.status, answer.body) == (200, b"plain")
    (request,) = host.upstream.requests
    assert request.header_values("upgrade") == request.header_values("http2-settings") == []
    assert "upgrade" not in request.header("connection").lower()


def test_upgrade_requires_connection_header(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """RFC 9110 7.8: Upgrade is ignored unless the Connection header lists it."""
    host = make_any_host(per_request(echo))
    answer = gateway.request(host.hostname, "/", "GET", "Upgrade: websocket")
    assert (answer.status, answer.body) == (200, b"plain")


@pytest.mark.parametrize("side", ["client", "host"])
def test_r29_half_close(gateway: Gateway, make_any_host: MakeAnyHost, side: str) -> None:
    """R29: when one side of an upgraded connection stops sending, the other direction
    stays open.
    """

    def script(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        if side == "client":
            received = b""
            while data := connection.socket.recv(100):
                received += data
            connection.send(b"got " + received)
        else:
            connection.send(b"last")
            connection.socket.shutdown(1)
            host_received.append(connection.read_exactly(5))
        raise EOFError

    host_received: list[bytes] = []
    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 101
        if side == "client":
            client.send(b"hello")
            client.half_close()
            assert client.read_to_end() == b"got hello"
        else:
            assert client.read_exactly(4) == b"last"
            assert client.closed()
            client.send(b"after")
            wait_until(lambda: host_received == [b"after"])


def test_r31_dead_host(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """R31: an upgrade to a dead host gets a 502, or a 503 once the host is out of rotation."""
    host = make_any_host(per_request(echo))
    host.upstream.kill()
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status in (502, 503)


def test_r31_plain_response_to_an_upgrade(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """R31: a 200 does not open a tunnel, so subsequent bytes are parsed as the next request."""
    host = make_any_host(
        per_request(lambda connection, request: connection.reply(request.raw_target))
    )
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        answer = client.read_response()
        if isinstance(host, TunneledHost):
            # In HTTP/2, any 2xx would open the WebSocket (RFC 8441 5), so the host replaces it.
            assert answer.status == 400
        else:
            assert (answer.status, answer.body) == (200, b"/ws")
        client.send(f"GET /next HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert client.read_response().body == b"/next"


@pytest.mark.parametrize(
    "answer",
    [
        "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: wrong",
        "Upgrade: websocket\r\nConnection: Upgrade",
        "Upgrade: h2c\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
        "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
    ],
)
def test_invalid_101_is_rejected(gateway: Gateway, make_any_host: MakeAnyHost, answer: str) -> None:
    """An invalid 101 results in a 502 and opens no tunnel."""

    def script(connection: Connection, request: Request) -> None:
        connection.send(f"HTTP/1.1 101 Switching\r\n{answer}\r\n\r\nsecret".encode())
        connection.wait_closed()
        raise EOFError

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 502
        client.closed(0.5)
        assert b"secret" not in client.received


@pytest.mark.parametrize("edit", ["Version: 8", "no key", "bad key", "POST"])
def test_bad_handshakes_open_no_tunnel(gateway: Gateway, make_host: MakeHost, edit: str) -> None:
    """An invalid handshake (RFC 6455 4.1) is rejected or proxied as a normal request."""
    host = make_host(per_request(lambda connection, request: connection.reply(b"plain")))
    raw = {
        "Version: 8": HANDSHAKE.replace("Version: 13", "Version: 8"),
        "no key": HANDSHAKE.replace("Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n", ""),
        "bad key": HANDSHAKE.replace("dGhlIHNhbXBsZSBub25jZQ==", "short"),
        "POST": HANDSHAKE.replace("GET", "POST"),
    }[edit]
    with gateway.downstream() as client:
        client.send(raw.format(hostname=host.hostname).encode())
        assert client.read_response().status in (200, 400, 426)


def test_frames_sent_with_the_handshake(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """Bytes sent before the 101 reach the host only after the 101 (see CVE-2025-64763)."""
    early: list[bytes] = []

    def script(connection: Connection, request: Request) -> None:
        connection.socket.settimeout(0.3)
        with contextlib.suppress(TimeoutError):
            connection.receive()
        early.append(bytes(connection.buffer))
        accept_websocket(connection, request, b"\x81\x02hi")
        connection.socket.settimeout(WAIT_TIMEOUT)
        connection.send(connection.read_exactly(5))
        connection.wait_closed()

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode(), b"early")
        assert client.read_response().status == 101
        assert client.read_exactly(9) == b"\x81\x02hiearly"
    assert early == [b""]


@pytest.mark.parametrize("side", ["client", "host"])
def test_reset_on_one_side_closes_the_other(
    gateway: Gateway, make_any_host: MakeAnyHost, side: str
) -> None:
    """A reset on either side is propagated to the other."""
    ended: list[bool] = []

    def script(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        if side == "host":
            connection.reset()
            return
        ended.append(connection.wait_closed())
        raise EOFError

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 101
        if side == "host":
            assert client.closed()
        else:
            client.reset()
            wait_until(lambda: ended == [True])
