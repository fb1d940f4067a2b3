"""Tests for the host side of a tunnel, which relays HTTP/2 streams to a real app."""

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from smartgw_hosts.tunnel.headers import METHOD_HEADER
from tests.support.apps.upstreams import Connection, Upstream, accept_websocket
from tests.support.clients.http2 import Http2Client
from tests.support.clients.http2_frames import GOAWAY, frame
from tests.support.hosts.tunnels import APP, AcceptedConnection, FakeTunnelGateway, run_tunnel_host
from tests.support.processes.servers import WAIT_TIMEOUT


def app(connection: Connection) -> None:
    """Respond according to the request target."""
    while True:
        request = connection.head()
        target = request.raw_target
        if target == b"/early":
            connection.reply(b"too much", "413 Content Too Large")
            connection.wait_closed()
            return
        if target == b"/close":
            connection.reply(b"", "200 OK", "Connection: close")
            return
        if target == b"/ws":
            accept_websocket(connection, request)
            while True:
                connection.receive()
                data, connection.buffer = bytes(connection.buffer), bytearray()
                connection.send(data.upper())
        connection.read_body(request)
        if target == b"/trailers":
            connection.send(
                b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
                b"2\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n"
            )
        else:
            connection.reply(request.method.encode() + b" %d" % len(request.body))


@pytest.fixture(scope="module")
def upstream() -> Iterator[Upstream]:
    with closing(Upstream(app)) as served:
        yield served


@pytest.fixture(scope="module")
def tunnel(upstream: Upstream) -> Iterator[Http2Client]:
    gateway = FakeTunnelGateway()
    with run_tunnel_host(gateway, upstream.port), gateway.tunnel() as client:
        yield client


def test_requests_reach_the_app(tunnel: Http2Client, upstream: Upstream) -> None:
    """Each stream is one request to the app, with a body of any length."""
    assert tunnel.read_response(tunnel.request("/a?b=%2F")).body == b"GET 0"
    assert upstream.requests[-1].raw_target == b"/a?b=%2F"
    assert upstream.requests[-1].header("host") == APP
    big = b"x" * 1_000_000
    assert tunnel.read_response(tunnel.request("/", "POST", body=big)).body == b"POST 1000000"
    sized = tunnel.request("/", "PUT", ("content-length", "5"), body=b"hello")
    assert tunnel.read_response(sized).body == b"PUT 5"


def test_a_tunnel_that_the_gateway_drains_is_replaced_while_it_has_streams(
    upstream: Upstream,
) -> None:
    gateway = FakeTunnelGateway()
    with run_tunnel_host(gateway, upstream.port), gateway.tunnel() as old:
        upload = old.request("/", "POST", end=False)
        gateway.downstream().send(frame(GOAWAY, 0, 0, bytes(8)))
        with gateway.tunnel() as new:
            assert new.read_response(new.request("/")).status == 200
            old.send(upload, b"late")
            assert old.read_response(upload).body == b"POST 4"


def test_interim_responses_and_trailers_are_relayed(tunnel: Http2Client) -> None:
    """1xx responses and trailers behave as they do for a direct host."""
    stream = tunnel.read_response(tunnel.request("/trailers"))
    assert [dict(head)[b":status"] for head in stream.interim] == [b"103"]
    assert stream.body == b"ok"
    assert stream.trailers == [(b"x-sum", b"1")]


def test_an_early_response_ends_the_upload(tunnel: Http2Client) -> None:
    """A response during an upload is delivered, and the rest of the body is canceled."""
    number = tunnel.request("/early", "POST", body=b"x", end=False)
    stream = tunnel.read_response(number)
    assert stream.status == 413
    assert stream.body == b"too much"


def test_an_upload_for_a_stopped_app_is_refused_before_it_is_invited() -> None:
    gateway = FakeTunnelGateway()
    headers = ("content-length", "100000"), ("expect", "100-continue")
    with (
        closing(Upstream(app)) as stopped,
        run_tunnel_host(gateway, stopped.port),
        gateway.tunnel() as client,
    ):
        # The app closes this connection, so the host is left without an idle one.
        assert client.read_response(client.request("/close")).status == 200
        stopped.refuse()
        stream = client.read_response(client.request("/", "PUT", *headers, end=False))
        assert (stream.status, stream.interim) == (502, [])
        assert "sent=none" in stream.header("x-smartgw-answer")


def test_a_body_that_cannot_reach_the_app_is_returned() -> None:
    gateway = FakeTunnelGateway()
    body = bytes(range(256)) * 4_000
    with (
        closing(Upstream(app)) as stopped,
        run_tunnel_host(gateway, stopped.port),
        gateway.tunnel() as client,
    ):
        assert client.read_response(client.request("/close")).status == 200
        stopped.refuse()
        stream = client.read_response(client.request("/", "PUT", ("upload-offset", "0"), body=body))
        assert (stream.status, stream.body == body) == (502, True)
        assert stream.header("content-type") == "application/vnd.smartgw.returned-body"
        assert "sent=none" in stream.header("x-smartgw-answer")


def test_a_websocket_is_relayed(tunnel: Http2Client) -> None:
    """WebSockets use RFC 8441."""
    tunnel.receive_until(lambda: tunnel.h2.remote_settings.enable_connect_protocol)
    number = tunnel.request("/ws", "CONNECT", (":protocol", "websocket"), end=False)
    stream = tunnel.streams[number]
    tunnel.receive_until(lambda: stream.status)
    assert stream.status == 200
    tunnel.send(number, b"hello", end=False)
    tunnel.receive_until(lambda: stream.body or stream.ended)
    assert stream.body == b"HELLO"
    tunnel.h2.end_stream(number)
    tunnel.flush()


def test_a_half_closed_relay_delivers_its_last_bytes() -> None:
    """Data that arrives together with the end of the stream still reaches the app."""
    gateway = FakeTunnelGateway()
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        run_tunnel_host(gateway, listener.getsockname()[1]),
        gateway.tunnel() as client,
    ):
        listener.settimeout(WAIT_TIMEOUT)
        headers = (":protocol", "tcp"), (METHOD_HEADER.decode(), "GET")
        number = client.request("/", "CONNECT", *headers, end=False)
        app = AcceptedConnection(listener.accept()[0])
        with app.socket:
            app.request_head()
            app.send(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
            app.socket.shutdown(socket.SHUT_WR)
            client.receive_until(lambda: client.streams[number].ended)
            for _ in range(4):
                client.h2.send_data(number, bytes(10_000))
            client.h2.end_stream(number)
            client.flush()
            while app.receive():
                pass
            assert len(app.buffer) == 40_000


def test_many_clients_that_leave_do_not_end_the_tunnel(
    tunnel: Http2Client, upstream: Upstream
) -> None:
    """The tunnel survives any number of aborted requests, and the app sees each abort."""
    for _ in range(1_500):
        number = tunnel.request("/", "POST", body=b"x", end=False)
        tunnel.h2.reset_stream(number, 8)
        tunnel.flush()
    assert tunnel.read_response(tunnel.request("/")).body == b"GET 0"


def test_a_host_redials_after_a_non_http_response(upstream: Upstream) -> None:
    """The host reconnects even if another server briefly occupies the address."""
    gateway = FakeTunnelGateway()
    with run_tunnel_host(gateway, upstream.port):
        other = AcceptedConnection(gateway.listener.accept()[0])
        other.request_head()
        other.send(b"220 mail.example ESMTP\r\n\r\n")
        other.close()
        with gateway.tunnel() as client:
            assert client.read_response(client.request("/")).body == b"GET 0"


def test_a_stopping_host_finishes_its_requests(upstream: Upstream) -> None:
    """The host sends GOAWAY, finishes the requests in flight and then closes."""
    gateway = FakeTunnelGateway()
    with run_tunnel_host(gateway, upstream.port) as end, gateway.tunnel() as client:
        number = client.request("/", "POST", body=b"x", end=False)
        end()
        client.receive_until(lambda: client.goaway is not None)
        client.send(number, b"y")
        assert client.read_response(number).body == b"POST 2"
        client.receive_until(lambda: False)


def test_a_host_reports_that_its_app_is_down() -> None:
    """Readiness is fixed per tunnel, so the host replaces the tunnel with a new one."""
    gateway = FakeTunnelGateway()
    with (
        closing(Upstream(app)) as upstream,
        run_tunnel_host(gateway, upstream.port),
        gateway.tunnel() as first,
    ):
        assert first.read_response(first.request("/")).status == 200
        upstream.kill()
        stream = first.read_response(first.request("/"))
        assert stream.status == 502
        assert "sent=none" in stream.header("x-smartgw-answer")
        with gateway.tunnel():
            assert not gateway.admissions[-1].handshake.description.ready
            first.receive_until(lambda: first.goaway is not None)
            upstream.listen()
            with gateway.tunnel() as third:
                assert gateway.admissions[-1].handshake.description.ready
                assert third.read_response(third.request("/")).status == 200


def test_a_host_stops_when_a_newer_process_runs(upstream: Upstream) -> None:
    """The host reports that it was superseded and does not redial."""
    gateway = FakeTunnelGateway()
    with run_tunnel_host(gateway, upstream.port, superseded=True):
        accepted, _ = gateway.admit()
        body = b'{"error": {"reason": "superseded_boot", "message": "newer"}}'
        head = b"HTTP/1.1 409 Conflict\r\nContent-Length: %d\r\n\r\n" % len(body)
        with accepted:
            accepted.send(head, body)
