"""Tests every documented timeout, using a dedicated gateway with one-second timeouts."""

import time
from collections.abc import Iterator

import pytest

from smartgw_hosts.sidecar.uploads import MAX_UPLOAD_BYTES
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    blackhole,
    per_request,
)
from tests.support.gateways.gateway import Cluster, Gateway, MakeHost, wait_until
from tests.support.hosts.tunnel_hosts import MakeAnyHost

pytestmark = pytest.mark.alone

TIMEOUT_SECONDS = 1.0
# Far more than the delay on a busy machine, but still less than the default timeouts.
GRACE_SECONDS = 6.0


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    """A gateway with one-second timeouts."""
    instance = cluster.gateway(
        {
            "timeouts": {
                "request_headers": TIMEOUT_SECONDS,
                "request_body_idle": TIMEOUT_SECONDS,
                "keepalive": TIMEOUT_SECONDS,
                "response_headers": 3.0,
                "response_body_idle": TIMEOUT_SECONDS,
                "websocket_idle": TIMEOUT_SECONDS,
            },
            "upstream": {"connect_timeout": 0.5},
        }
    )
    yield instance
    instance.stop()


def seconds_since(started: float) -> float:
    return time.monotonic() - started


@pytest.mark.parametrize("drip", [False, True])
def test_request_header_timeout(gateway: Gateway, drip: bool) -> None:
    """The connection is closed if the headers are not complete in time, even if bytes
    keep trickling in.
    """
    started = time.monotonic()
    with gateway.downstream() as client:
        client.send(b"GET / HTTP/1.1\r\n")
        while (
            drip
            and seconds_since(started) < TIMEOUT_SECONDS + GRACE_SECONDS
            and not client.readable(0.2)
        ):
            client.send(b"X")
        assert client.closed()
        assert TIMEOUT_SECONDS * 0.8 < seconds_since(started) < TIMEOUT_SECONDS + GRACE_SECONDS
        assert client.received == b"" or b" 408 " in client.received


def test_first_byte_timeout(gateway: Gateway) -> None:
    """A connection that never sends anything is closed."""
    with gateway.downstream() as client:
        assert client.closed()


# Hosts stream the first of these bodies, and the second after a moment.
@pytest.mark.parametrize(
    "framing", [f"Content-Length: {MAX_UPLOAD_BYTES + 1}", "Transfer-Encoding: chunked"]
)
def test_stalled_request_body_times_out(
    gateway: Gateway, make_any_host: MakeAnyHost, framing: str
) -> None:
    """A stalled request body gets a 408, and the upstream connection is aborted."""
    ended: list[bool] = []
    host = make_any_host(
        per_request(lambda connection, request: ended.append(connection.wait_closed()))
    )
    started = time.monotonic()
    with gateway.downstream() as client:
        client.send(
            f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\n{framing}\r\n\r\n".encode(),
            b"5\r\nhello\r\n",
        )
        answer = client.read_response("POST")
        assert answer.status == 408
        assert TIMEOUT_SECONDS * 0.8 < seconds_since(started) < TIMEOUT_SECONDS + GRACE_SECONDS
        assert client.closed()
    wait_until(lambda: ended == [True])


def test_slow_request_body_does_not_time_out(gateway: Gateway, make_host: MakeHost) -> None:
    """A slow request body does not time out as long as it makes progress."""
    host = make_host()
    with gateway.downstream() as client:
        client.send(
            f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 8\r\n\r\n".encode()
        )
        for _ in range(8):
            time.sleep(TIMEOUT_SECONDS * 0.25)
            client.send(b"x")
        assert client.read_response("POST").status == 200


def test_keepalive_timeout(gateway: Gateway, make_host: MakeHost) -> None:
    """An idle connection is closed without a response."""
    host = make_host()
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert client.read_response().status == 200
        started = time.monotonic()
        assert client.closed()
        assert seconds_since(started) > TIMEOUT_SECONDS * 0.8
        assert not client.buffer


def test_connect_timeout(gateway: Gateway, make_host: MakeHost) -> None:
    """A connect timeout results in failover or an error that reports that nothing
    was sent.
    """
    host = make_host()
    sockets = blackhole(host.upstream)
    try:
        started = time.monotonic()
        answer = gateway.request(host.hostname, "/", "POST", body=b"x")
        assert answer.status in (502, 504)
        assert answer.header("x-smartgw-request-sent") == "none"
        assert seconds_since(started) < 0.5 + GRACE_SECONDS
    finally:
        for sock in sockets:
            sock.close()


def test_response_header_timeout(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """A response header timeout closes the upstream connection and returns a 504
    that reports how much was sent.
    """
    ended: list[bool] = []

    def script(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        ended.append(connection.wait_closed())
        raise EOFError

    host = make_any_host(per_request(script))
    started = time.monotonic()
    answer = gateway.request(host.hostname, "/", "POST", body=b"x")
    assert answer.status == 504
    assert answer.header("x-smartgw-request-sent") == "full"
    assert 2.5 < seconds_since(started) < 3 + GRACE_SECONDS
    wait_until(lambda: ended == [True])
    assert len(host.upstream.requests) == 1


def test_response_header_timeout_after_upload(gateway: Gateway, make_host: MakeHost) -> None:
    """A write has a single deadline, measured from the last body bytes received."""

    def script(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.wait_closed()
        raise EOFError

    host = make_host(per_request(script))
    started = time.monotonic()
    with gateway.downstream() as client:
        client.send(
            f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 1\r\n\r\n".encode()
        )
        time.sleep(TIMEOUT_SECONDS * 0.5)
        client.send(b"x")
        answer = client.read_response("POST")
    assert answer.status == 504
    assert answer.header("x-smartgw-request-sent") == "full"
    assert 3 < seconds_since(started) < 3.5 + GRACE_SECONDS


def test_stalled_response_times_out(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """A stalled response is aborted on both sides in a way that the client can detect."""
    ended: list[bool] = []

    def script(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nab")
        ended.append(connection.wait_closed())
        raise EOFError

    host = make_any_host(per_request(script))
    started = time.monotonic()
    answer = gateway.request(host.hostname)
    assert (answer.status, answer.complete) == (200, False)
    assert TIMEOUT_SECONDS * 0.8 < seconds_since(started) < TIMEOUT_SECONDS + GRACE_SECONDS
    wait_until(lambda: ended == [True])


def test_slow_response_does_not_time_out(gateway: Gateway, make_host: MakeHost) -> None:
    """A response that trickles in byte by byte does not time out."""

    def script(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\n")
        for _ in range(8):
            time.sleep(TIMEOUT_SECONDS * 0.25)
            connection.send(b"x")

    answer = gateway.request(make_host(per_request(script)).hostname)
    assert (answer.body, answer.complete) == (b"x" * 8, True)


def test_client_that_stops_reading_times_out(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """A client that stops reading cannot hold the response or the host connection
    forever.
    """
    ended: list[bool] = []

    def script(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\n")
        try:
            for _ in range(100):
                connection.send(bytes(1_000_000))
        except OSError:
            ended.append(True)
            raise

    host = make_any_host(per_request(script))
    with gateway.downstream(receive_buffer=4096) as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        wait_until(lambda: ended, description="upstream ended")


def test_websocket_idle_timeout(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """An idle WebSocket is closed on both sides."""
    ended: list[bool] = []

    def script(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        connection.send(b"\x81\x02hi")
        ended.append(connection.wait_closed())
        raise EOFError

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 101
        assert client.read_exactly(4) == b"\x81\x02hi"
        started = time.monotonic()
        assert client.closed()
        assert seconds_since(started) > TIMEOUT_SECONDS * 0.8
    wait_until(lambda: ended == [True])
