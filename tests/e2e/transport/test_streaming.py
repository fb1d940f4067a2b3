"""Streaming bodies: memory use stays flat, events are not buffered, and a disconnect on either side
reaches the other.
"""

import threading
import time
from collections.abc import Sequence
from functools import partial

import pytest

from tests.support.apps.upstreams import Connection, Request, per_request, serve
from tests.support.clients.large_bodies import (
    LARGE_BODY_BYTES,
    MAX_GROWTH_MIB,
    MIB,
    download,
    settled_growth,
    sink_and_source,
    upload_to_stalled_host,
)
from tests.support.gateways.gateway import Gateway, MakeHost, wait_until
from tests.support.hosts.tunnel_hosts import MakeAnyHost
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.smoke


def more_than(items: Sequence[object], count: int) -> bool:
    """Return whether the sequence has more than `count` items."""
    return len(items) > count


@pytest.mark.extended
def test_large_download_with_stalled_client(gateway: Gateway, make_host: MakeHost) -> None:
    """Sending 96 MiB to a client that pauses reading grows memory by less than 2 MiB."""
    host = make_host(sink_and_source(threading.Event()))
    for _ in range(3):
        download(gateway, host, 32 * MIB, 0.3)
    assert (
        settled_growth(lambda: download(gateway, host, LARGE_BODY_BYTES, 1.0), gateway)
        < MAX_GROWTH_MIB
    )


def test_large_upload_with_stalled_host(gateway: Gateway, make_host: MakeHost) -> None:
    """Sending 96 MiB to a host that pauses reading grows memory by less than 2 MiB."""
    hold = threading.Event()
    host = make_host(sink_and_source(hold))
    for _ in range(3):
        upload_to_stalled_host(gateway, host, 32 * MIB, hold, 0.3)
    assert (
        settled_growth(
            lambda: upload_to_stalled_host(gateway, host, LARGE_BODY_BYTES, hold, 1.0), gateway
        )
        < MAX_GROWTH_MIB
    )


@pytest.mark.parametrize("framing", ["chunked", "close"])
def test_events_arrive_one_by_one(
    gateway: Gateway, make_any_host: MakeAnyHost, framing: str
) -> None:
    """A server-sent event arrives before the next one is written."""
    received = threading.Semaphore(0)

    def events(connection: Connection, request: Request) -> None:
        coding = b"Transfer-Encoding: chunked\r\n" if framing == "chunked" else b""
        connection.send(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n" + coding + b"\r\n"
        )
        for number in range(5):
            event = b"data: %d\n\n" % number
            if framing == "chunked":
                event = b"%x\r\n%s\r\n" % (len(event), event)
            connection.send(event)
            assert received.acquire(timeout=WAIT_TIMEOUT)
        connection.send(b"0\r\n\r\n" if framing == "chunked" else b"")
        connection.close()

    host = make_any_host(per_request(events))
    with gateway.downstream() as client:
        client.send(f"GET /sse HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        client.final_head()
        for number in range(5):
            assert client.read_until(b"data: %d\n\n" % number) is not None
            received.release()


def test_interim_response_forwarding(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """A 102 is forwarded before the final response. A 103, which many clients mistake for
    the final response, and an unsolicited 100 are dropped.
    """
    release = threading.Event()

    def script(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        connection.send(b"HTTP/1.1 103 Early Hints\r\nLink: </b.css>; rel=preload\r\n\r\n")
        connection.send(b"HTTP/1.1 102 Processing\r\nLink: </a.css>; rel=preload\r\n\r\n")
        assert release.wait(WAIT_TIMEOUT)
        connection.reply(b"done")

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        hint = client.head()
        assert (hint.status, hint.header_values("link")) == (102, [b"</a.css>; rel=preload"])
        release.set()
        assert client.read_response().body == b"done"


@pytest.mark.parametrize("abort_mode", ["fin", "reset", "bad chunk"])
def test_aborted_request_body_aborts_the_upstream(
    gateway: Gateway, make_any_host: MakeAnyHost, abort_mode: str
) -> None:
    """An aborted or malformed request body aborts the upstream connection, so the host never
    sees a truncated request as complete.
    """
    ends: list[bool] = []

    def script(connection: Connection, request: Request) -> None:
        try:
            connection.read_body(request)
        except EOFError, OSError:
            ends.append(True)
            raise

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(
            f"POST /abort HTTP/1.1\r\nHost: {host.hostname}\r\n"
            "Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n".encode()
        )
        wait_until(lambda: host.upstream.requests, description="head upstream")
        if abort_mode == "fin":
            client.half_close()
            client.closed()
        elif abort_mode == "reset":
            client.reset()
        else:
            client.send(b"5;a\rb\r\nhello\r\n0\r\n\r\n")
            assert client.read_response("POST").status == 400
            assert client.closed()
    wait_until(lambda: ends, description="upstream connection ended")
    assert [r.complete for r in host.upstream.requests] == [False]
    assert gateway.state(host.host_id) == "healthy"


@pytest.mark.parametrize("answered", [False, True])
def test_client_disconnect_cancels_upstream_request(
    gateway: Gateway, make_any_host: MakeAnyHost, answered: bool
) -> None:
    """A client disconnect cancels the upstream request and does not count as a
    host failure.
    """
    ended: list[bool] = []

    def script(connection: Connection, request: Request) -> None:
        if answered:
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nabc")
        ended.append(connection.wait_closed())
        raise EOFError

    host = make_any_host(per_request(script))
    for number in range(5):
        with gateway.downstream() as client:
            client.send(f"GET /{number} HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            wait_until(
                partial(more_than, host.upstream.requests, number), description="request upstream"
            )
            if answered:
                assert client.read_until(b"abc") is not None
        wait_until(partial(more_than, ended, number), description="upstream cancelled")
    assert all(ended)
    assert gateway.state(host.host_id) == "healthy"
    host.upstream.script = serve
    assert gateway.request(host.hostname).status == 200


@pytest.mark.parametrize("abort_mode", ["fin", "reset"])
@pytest.mark.parametrize("framing", ["length", "chunked"])
def test_truncated_response_is_detectable(
    gateway: Gateway, make_any_host: MakeAnyHost, abort_mode: str, framing: str
) -> None:
    """A response that the host truncates never appears complete to the client."""
    head = {
        "length": b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nabc",
        "chunked": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n",
    }[framing]

    started = threading.Event()

    def script(connection: Connection, request: Request) -> None:
        connection.send(head)
        assert started.wait(WAIT_TIMEOUT)
        if abort_mode == "reset":
            connection.reset()
        raise EOFError

    answer = gateway.request(make_any_host(per_request(script)).hostname, response_started=started)
    assert answer.status == 200
    assert not answer.complete


def test_routing_change_does_not_interrupt_stream(
    gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """A host that leaves in the middle of a response can still finish it."""
    release = threading.Event()

    def script(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabc")
        assert release.wait(WAIT_TIMEOUT)
        connection.send(b"def")

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert client.final_head().status == 200
        others = [make_any_host() for _ in range(3)]
        others[0].upstream.kill()
        time.sleep(0.2)
        release.set()
        assert client.read_exactly(6) == b"abcdef"


def test_pipelined_requests_are_answered_in_order(
    gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """RFC 9112 9.3.2: pipelined requests are answered in order, even if the first is slow."""

    def script(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        time.sleep(0.2 if request.raw_target == b"/0" else 0)
        connection.reply(request.raw_target)

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(
            *(f"GET /{n} HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode() for n in range(20))
        )
        assert [client.read_response().body for _ in range(20)] == [b"/%d" % n for n in range(20)]
