"""Tests for the HTTP-aware sidecar, with real sockets on both sides."""

import asyncio
import contextlib
import json
import queue
import resource
import socket
import threading
import time
from collections.abc import Callable

import pytest

from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.challenge import PATH
from smartgw_hosts.sidecar import upstream
from smartgw_hosts.sidecar.server import Sidecar
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
    respond_raw,
    serve,
)
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.challenges import is_valid_proof, new_challenge, responder
from tests.support.hosts.sidecar_client import GET, app_with_sidecar, assert_answers_challenge
from tests.support.hosts.sidecars import sidecar
from tests.support.processes.servers import WAIT_TIMEOUT


def lines_of(answer: RawResponse) -> list[bytes]:
    return answer.head.removesuffix(b"\r\n\r\n").split(b"\r\n")


# --- challenges and framing


def test_challenges_and_requests_on_one_connection() -> None:
    """A challenge can be answered at any time on a connection that carries requests."""
    with app_with_sidecar() as (app, running), running.connect() as client:
        for _ in range(3):
            assert_answers_challenge(client)
            client.send(GET)
            assert client.read_response().status == 200
    assert len(app.requests) == 3
    assert app.accepted == 1


@pytest.mark.parametrize(
    ("old", "new", "status"),
    [
        (b"POST", b"GET", 405),
        (b"Accept:", b"Via: 1.1 c1\r\nAccept:", 403),
        (b"Accept:", b"forwarded: for=x\r\nAccept:", 403),
        (b"Accept:", b"X_Forwarded: x\r\nVia : x\r\nAccept:", 400),
        (b'"h1"', b'"h2"', 403),
    ],
)
def test_refused_challenges(old: bytes, new: bytes, status: int) -> None:
    """Only challenges for this host that come directly from a gateway are signed."""
    with app_with_sidecar() as (app, running), running.connect() as client:
        client.send(challenge.request(new_challenge()).replace(old, new, 1))
        answer = client.read_response("POST")
        assert answer.status == status
        assert b"signature" not in answer.body
    assert app.requests == []


@pytest.mark.parametrize(
    "target",
    [
        b"/.well-known/smartgw/%63hallenge",
        b"/.well-known/smartgw/challenge?",
        b"//.well-known/smartgw/challenge",
        b"/x/../.well-known/smartgw/challenge",
        b"http://shop/.well-known/smartgw/challenge",
    ],
)
def test_other_spellings_of_the_challenge_path_reach_the_app(target: bytes) -> None:
    """A request is a challenge only if its raw target matches byte for byte."""
    with app_with_sidecar() as (app, running), running.connect() as client:
        client.send(challenge.request(new_challenge()).replace(PATH, target, 1))
        target = target.removeprefix(b"http://shop")  # the app gets its path
        assert json.loads(client.read_response("POST").body)["raw_target"] == target.decode()
    assert app.requests[0].raw_target == target


@pytest.mark.parametrize("framing", ["length", "chunked"])
def test_challenge_inside_a_body(framing: str) -> None:
    """Bytes that are framed as a body are never parsed as a challenge."""
    smuggled = challenge.request(new_challenge())
    head = b"POST /a HTTP/1.1\r\nHost: shop\r\n"
    if framing == "length":
        raw_request = head + b"Content-Length: %d\r\n\r\n" % len(smuggled) + smuggled
    else:
        raw_request = head + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (
            len(smuggled),
            smuggled,
        )
    with app_with_sidecar() as (app, running), running.connect() as client:
        for step in (len(raw_request), 7):
            for start in range(0, len(raw_request), step):
                client.send(raw_request[start : start + step])
            answer = client.read_response()
            assert json.loads(answer.body)["body"] == len(smuggled)
        assert_answers_challenge(client)
    assert [request.body for request in app.requests] == [smuggled, smuggled]


def test_challenge_pipelined_after_a_request() -> None:
    """A pipelined challenge is answered in order, after the app's response."""
    host_challenge = new_challenge()
    with app_with_sidecar() as (app, running), running.connect() as client:
        client.send(GET, challenge.request(host_challenge), GET)
        assert b"raw_target" in client.read_response().body
        answer = client.read_response("POST")
        assert is_valid_proof(host_challenge, answer.status, answer.body)
        assert b"raw_target" in client.read_response().body
    assert len(app.requests) == 2


@pytest.mark.parametrize(
    "extra",
    [
        b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
        b"Content-Length: 5\r\nContent-Length: 5\r\n",
        b"Content-Length: +5\r\n",
        b"Transfer-Encoding: chunked, chunked\r\n",
        b"Transfer-Encoding: xchunked\r\n",
        b"Transfer-Encoding : chunked\r\n",
        b"X: a\nContent-Length: 5\r\n",
        b"X: a\r\n b\r\n",
        b"Host: b\r\n",
        b"X\x00: a\r\n",
    ],
)
def test_ambiguous_framing_is_rejected(extra: bytes) -> None:
    """Ambiguous framing closes the connection, so that it cannot smuggle a challenge."""
    with app_with_sidecar() as (app, running), running.connect() as client:
        client.send(
            b"POST /a HTTP/1.1\r\nHost: shop\r\n",
            extra,
            b"\r\n",
            challenge.request(new_challenge()),
        )
        answer = client.read_response()
        assert answer.status == 400
        assert b"signature" not in client.read_to_end()
    assert app.requests == []


def test_malformed_chunk_aborts_the_app() -> None:
    """The app sees an aborted connection, never a truncated request that seems complete."""
    started = threading.Event()
    ends: list[bool] = []

    def script(connection: Connection) -> None:
        request = connection.head()
        assert connection.chunk() == b"abc"
        started.set()
        try:
            connection.read_body(request)
        except EOFError, OSError:
            ends.append(True)

    with app_with_sidecar(script) as (_, running), running.connect() as client:
        client.send(b"PUT /a HTTP/1.1\r\nHost: s\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n")
        assert started.wait(WAIT_TIMEOUT)
        client.send(b"0x3\r\nabc\r\n", challenge.request(new_challenge()))
        assert client.read_response().status == 400
        assert b"signature" not in client.read_to_end()
        wait_until(lambda: ends == [True])


def test_head_and_challenge_bounds() -> None:
    """Request heads are bounded, and a challenge body is limited to 4 KiB."""
    with app_with_sidecar() as (app, running):
        with running.connect() as client:
            client.send(b"GET / HTTP/1.1\r\nHost: s\r\nX: ", b"x" * 100_000)
            assert client.read_response().status == 431
        with running.connect() as client:
            client.send(b"POST " + PATH + b" HTTP/1.1\r\nHost: s\r\nContent-Length: 9000\r\n\r\n")
            client.send(b"x" * 5000)
            assert client.read_response().status == 400
            client.send(b"x" * 4000)
            assert_answers_challenge(client)
    assert app.requests == []


# --- transparency


def test_messages_pass_byte_for_byte() -> None:
    """The method, target, header order and duplicate headers are preserved both ways."""
    request = [
        b"PurGe //a%2Fb%27;d/%2520/../?x=%21&y=a+b&& HTTP/1.1",
        b"X-A: 1",
        b"hOsT:shop.example",
        b"x-a:  2 \t",
        b"Cookie: a=\xff\xfe",
        b"X-A: 1",
        b"Content-Length: 3",
        b"X_B: 4",
        b"X-Empty:",
    ]
    answer = [
        b"HTTP/1.1 299 Very \xff fine",
        b"Set-Cookie: a=1",
        b"content-LENGTH:  2",
        b"Set-Cookie: a=1",
        b"set-cookie: b=2",
        b"X-Empty:",
    ]

    def script(connection: Connection) -> None:
        connection.request()
        connection.send(b"\r\n".join(answer), b"\r\n\r\nok")
        connection.request()

    with app_with_sidecar(script) as (app, running), running.connect() as client:
        client.send(b"\r\n".join(request), b"\r\n\r\nabc")
        assert lines_of(client.read_response()) == answer
    assert app.requests[0].head.split(b"\r\n") == request


@pytest.mark.parametrize("version", ["1.1\r\nHost: b.example", "1.0"])
def test_an_absolute_form_target(version: str) -> None:
    """The app gets the path and host from the URL, and all other headers unchanged."""
    with app_with_sidecar() as (app, sidecar), sidecar.connect() as client:
        client.send(
            f"GET http://a.example/x HTTP/{version}\r\nCookie: c\r\nX-D: e\r\n\r\n".encode()
        )
        assert client.read_response().status == 200
    (request,) = app.requests
    assert request.raw_target == b"/x"
    assert request.headers == [(b"Host", b"a.example"), (b"Cookie", b"c"), (b"X-D", b"e")]


def test_hop_by_hop_headers_are_removed() -> None:
    """Only hop-by-hop headers and those listed in Connection are removed."""
    sent = (
        b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: X-Own, close, Host, Content-Length\r\n"
        b"X-Own: 1\r\nKeep-Alive: 5\r\nProxy-Connection: x\r\nUpgrade: h2c\r\nX-Kept: 1\r\n"
        b"Content-Length: 0\r\n\r\n"
    )
    raw = (
        b"HTTP/1.1 200 OK\r\nConnection: X-Hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\n"
        b"Upgrade: h2\r\nX-Kept: 1\r\nContent-Length: 2\r\n\r\nok"
    )
    with app_with_sidecar(respond_raw(raw)) as (app, running), running.connect() as client:
        client.send(sent)
        answer = client.read_response()
        assert [name for name, _ in answer.headers] == [b"X-Kept", b"Content-Length", b"Connection"]
        assert answer.header("connection") == "close"
        assert client.read_to_end() == b""
        assert client.ended == "fin"
    names = [name for name, _ in app.requests[0].headers]
    assert names == [b"Host", b"X-Kept", b"Content-Length"]


def test_chunked_both_ways_with_trailers() -> None:
    """Chunked bodies and trailers are relayed, except for framing headers in trailers."""

    def script(connection: Connection) -> None:
        request = connection.request()
        connection.send(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-T\r\n\r\n"
            b"3;ext=1\r\nabc\r\n2\r\nde\r\n0\r\nX-T: 1\r\nContent-Length: 9\r\nX-T: 2\r\n\r\n"
        )
        connection.request()
        assert request.complete

    with app_with_sidecar(script) as (app, running), running.connect() as client:
        client.send(
            b"POST / HTTP/1.1\r\nHost: s\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"5\r\nhello\r\n1;a=b\r\n!\r\n0\r\nX-R: 1\r\nHost: evil\r\nX-R: 2\r\n\r\n"
        )
        answer = client.read_response()
        assert (answer.body, answer.complete) == (b"abcde", True)
        assert answer.trailers == [(b"X-T", b"1"), (b"X-T", b"2")]
        assert_answers_challenge(client)
    assert app.requests[0].body == b"hello!"
    assert app.requests[0].trailers == [(b"X-R", b"1"), (b"X-R", b"2")]


def test_events_are_relayed_individually() -> None:
    """Data from the app reaches the client immediately."""
    proceed = threading.Event()

    def handle(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n6\r\ndata:1\r\n")
        assert proceed.wait(WAIT_TIMEOUT)
        connection.send(b"6\r\ndata:2\r\n0\r\n\r\n")

    with app_with_sidecar(per_request(handle)) as (_, running), running.connect() as client:
        client.send(GET)
        assert client.final_head().framing == "chunked"
        assert client.chunk() == b"data:1"
        proceed.set()
        assert client.chunk() == b"data:2"


def test_tcp_nodelay_is_set_on_an_inherited_socket() -> None:
    """Small writes are sent immediately, even on an inherited socket."""

    async def inherited() -> int:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            instance = Sidecar(responder(), listening, ("127.0.0.1", 9))
            await instance.start()
            nodelay = listening.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            await instance.stop(0)
        return nodelay

    assert asyncio.run(inherited())


def test_interim_responses() -> None:
    """1xx pass unchanged; 100 goes only to a client that sent Expect, and only once."""

    def handle(connection: Connection, request: Request) -> None:
        connection.send(
            b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
        )
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        connection.read_body(request)
        connection.reply()

    with app_with_sidecar(per_request(handle)) as (_, running), running.connect() as client:
        client.send(
            b"PUT / HTTP/1.1\r\nHost: s\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
        )
        assert client.head().status == 100
        client.send(b"hi")
        answer = client.read_response()
        assert [interim.status for interim in answer.interim] == [103]
        assert answer.interim[0].header("link") == "</a>"
        client.send(GET)
        assert [interim.status for interim in client.read_response().interim] == [103]


@pytest.mark.parametrize(
    ("method", "raw"),
    [
        ("HEAD", b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n"),
        ("HEAD", b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"),
        ("GET", b"HTTP/1.1 304 Not Modified\r\nContent-Length: 1000\r\n\r\n"),
        ("GET", b"HTTP/1.1 204 No Content\r\nContent-Length: 5\r\n\r\n"),
    ],
)
def test_responses_without_a_body(method: str, raw: bytes) -> None:
    """HEAD, 204 and 304 responses have no body, whatever their Content-Length."""
    with app_with_sidecar(respond_raw(raw)) as (_, running), running.connect() as client:
        for _ in range(2):
            client.send(method.encode() + b" / HTTP/1.1\r\nHost: s\r\n\r\n")
            assert client.read_response(method).complete
        assert_answers_challenge(client)


def test_a_sloppy_response_is_normalized() -> None:
    """Spaces before a colon and folded lines do not reach the gateway (RFC 9112 5)."""
    raw = b"HTTP/1.1 200 OK\r\nX-A : 1\r\nX-B: a\r\n b\r\nContent-Length: 2\r\n\r\nok"
    with app_with_sidecar(respond_raw(raw)) as (_, running), running.connect() as client:
        client.send(b"GET / HTTP/1.1\r\nHost: s\r\n\r\n")
        assert {(b"X-A", b"1"), (b"X-B", b"a b")} <= set(client.read_response().headers)


# --- connections


def test_app_that_closes_after_each_response() -> None:
    """A verified gateway connection outlives the connections to the app."""

    def script(connection: Connection) -> None:
        request = connection.request()
        if request.raw_target == b"/length":
            connection.reply(b"ok", "200 OK", "Connection: close")
        elif request.raw_target == b"/old":
            connection.send(b"HTTP/1.0 200 OK\r\n\r\nok")
        else:
            connection.send(b"HTTP/1.1 200 OK\r\n\r\nok")

    with app_with_sidecar(script) as (app, running), running.connect() as client:
        for target in (b"/length", b"/none", b"/old", b"/length"):
            client.send(GET.replace(b"/", target, 1))
            answer = client.read_response()
            assert (answer.status, answer.body, answer.complete) == (200, b"ok", True)
            assert answer.head.startswith(b"HTTP/1.1 ")
            assert answer.header_values("connection") == []
        assert_answers_challenge(client)
    assert app.accepted == 4


def test_http_1_0_client() -> None:
    """An HTTP/1.0 client gets a close-delimited body instead of chunks."""
    raw = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"
    with app_with_sidecar(respond_raw(raw)) as (_, running), running.connect() as client:
        client.send(b"GET / HTTP/1.0\r\nHost: s\r\n\r\n")
        answer = client.read_response()
        assert (answer.framing, answer.body, answer.complete) == ("close", b"ok", True)


def test_app_connections_are_reused() -> None:
    """Idle connections are reused unless the app has closed them."""
    with app_with_sidecar() as (app, running):
        with running.connect() as client:
            for _ in range(5):
                client.send(GET)
                client.read_response()
            assert app.accepted == 1
            app.kill()
            wait_until(lambda: not running.sidecar.pool._idle)
            app.listen()
            client.send(GET)
            assert client.read_response().status == 200
        assert app.accepted == 2


def test_app_connections_outlast_a_batch_of_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy host does not reconnect just because many responses have ended at once."""
    monkeypatch.setattr(upstream, "IDLE_TIMEOUT", 3600.0)
    count = 100
    barrier = threading.Barrier(count)

    def respond_together(connection: Connection, _: Request) -> None:
        barrier.wait(WAIT_TIMEOUT)
        connection.reply()

    with (
        app_with_sidecar(per_request(respond_together), 4 * count) as (app, running),
        contextlib.ExitStack() as stack,
    ):
        clients = []
        for _ in range(count):
            clients.append(stack.enter_context(running.connect()))
            assert_answers_challenge(clients[-1])
        for _ in range(2):
            for client in clients:
                client.send(GET)
            assert all(client.read_response().status == 200 for client in clients)
        assert app.accepted == count


def test_idle_app_connections_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream, "IDLE_TIMEOUT", 0.05)
    with app_with_sidecar() as (_, running), running.connect() as client:
        client.send(GET)
        client.read_response()
        wait_until(lambda: not running.sidecar.pool.in_use)


def test_app_down(caplog: pytest.LogCaptureFixture) -> None:
    """An unreachable app causes a 502 with a reason, and the connection stays usable.

    The response does not reveal the app's address. The outage and the recovery are each logged
    once.
    """
    caplog.set_level("INFO")
    app = Upstream(serve)
    app.refuse()
    with sidecar(app.port) as running, running.connect() as client:
        for _ in range(2):
            client.send(b"POST / HTTP/1.1\r\nHost: s\r\nContent-Length: 200000\r\n\r\n")
            client.send(b"x" * 200_000)
            answer = client.read_response()
            assert answer.status == 502
            error = json.loads(answer.body)["error"]
            assert (error.pop("status"), error.pop("reason")) == (502, "app_unreachable")
            assert list(error) == ["message"]
            assert answer.body.endswith(b"}\n")
            assert str(app.port).encode() not in answer.body
            assert lines_of(answer)[0] == b"HTTP/1.1 502 Bad Gateway"
            assert "connection_refused" in answer.header("proxy-status")
            assert_answers_challenge(client)
        app.listen()
        client.send(GET)
        assert client.read_response().status == 200
    app.close()
    log_messages = [record.message for record in caplog.records if "app at" in record.message]
    assert log_messages == [
        f"app at http://127.0.0.1:{app.port} refuses connections: waiting for it; start it, or "
        "correct its URL",
        f"app at http://127.0.0.1:{app.port} is back",
    ]


def test_requests_are_never_retried() -> None:
    """A partly sent request is never resent, even on a reused connection."""
    received: list[bytes] = []

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            received.append(request.raw_target)
            if request.raw_target == b"/die":
                connection.reset()
                return
            connection.reply()

    with app_with_sidecar(script) as (_, running), running.connect() as client:
        for method in (b"GET", b"POST", b"PUT", b"DELETE"):
            client.send(method + b" /ok HTTP/1.1\r\nHost: s\r\n\r\n")
            assert client.read_response().status == 200
            client.send(method + b" /die HTTP/1.1\r\nHost: s\r\n\r\n")
            answer = client.read_response()
            assert answer.status == 502
            assert json.loads(answer.body)["error"]["reason"] == "app_closed"
        assert_answers_challenge(client)
    assert received == [b"/ok", b"/die"] * 4


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"HTTP/1.1 200 OK\r\nContent-Len",
        b"nonsense\r\n\r\n",
        b"\x15\x03\x01\x00\x02\x02\x16",
        b"HTTP/1.1 2000 OK\r\n\r\n",
        b"HTTP/9.9 200 OK\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nX: a\rSet-Cookie: b\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX: " + b"x" * 200_000,
    ],
)
def test_malformed_responses(raw: bytes) -> None:
    """An ambiguously framed response becomes a 502, and the connection stays in sync."""
    with (
        app_with_sidecar(respond_raw(raw, then_close=True)) as (_, running),
        running.connect() as client,
    ):
        for _ in range(2):
            client.send(GET)
            assert client.read_response().status == 502
            assert_answers_challenge(client)


@pytest.mark.parametrize("ending", ["fin", "reset"])
@pytest.mark.parametrize(
    "raw",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nZZ\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n",
    ],
)
def test_truncated_responses_stay_truncated(raw: bytes, ending: str) -> None:
    """The client can tell when the app was killed in the middle of a body."""
    started = threading.Event()

    def script(connection: Connection) -> None:
        connection.request()
        connection.send(raw)
        assert started.wait(WAIT_TIMEOUT)  # a reset discards unread data
        if ending == "reset":
            connection.reset()

    with app_with_sidecar(script) as (_, running), running.connect() as client:
        client.send(GET)
        assert client.receive()
        started.set()
        answer = client.read_response()
        assert (answer.status, answer.complete) == (200, False)
        assert b"abc".startswith(answer.body)


def test_close_delimited_response_that_is_reset() -> None:
    """A reset is not a valid end of a close-delimited response."""
    started = threading.Event()

    def script(connection: Connection) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nabc")
        assert started.wait(WAIT_TIMEOUT)
        connection.reset()

    with app_with_sidecar(script) as (_, running), running.connect() as client:
        client.send(GET)
        assert client.receive()
        started.set()
        assert not client.read_response().complete


def test_extra_bytes_are_never_the_next_response() -> None:
    """Bytes after a response are discarded, and the app's connection is closed."""
    raw = (
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok" + b"HTTP/1.1 200 OK\r\nX-Evil: 1\r\n\r\n"
    )
    with app_with_sidecar(respond_raw(raw)) as (app, running), running.connect() as client:
        for _ in range(3):
            client.send(GET)
            answer = client.read_response()
            assert (answer.body, answer.header_values("x-evil")) == (b"ok", [])
    assert app.accepted == 3


def test_client_disconnect() -> None:
    """A client that disconnects cancels its request."""
    request_received, disconnected = threading.Event(), threading.Event()

    def handle(connection: Connection, request: Request) -> None:
        request_received.set()
        if connection.wait_closed():
            disconnected.set()

    with app_with_sidecar(per_request(handle)) as (_, running):
        for leave in (Downstream.close, Downstream.reset):
            request_received.clear()
            disconnected.clear()
            client = running.connect()
            client.send(GET)
            assert request_received.wait(WAIT_TIMEOUT)
            leave(client)
            assert disconnected.wait(WAIT_TIMEOUT)


# --- early responses


def upload(client: Downstream, size: int) -> threading.Thread:
    """Send a body in the background, ignoring errors."""

    def send() -> None:
        with contextlib.suppress(OSError):
            for _ in range(size // 65_536):
                client.send(bytes(65_536))

    thread = threading.Thread(target=send)
    thread.start()
    return thread


@pytest.mark.parametrize("ending", ["fin", "reset"])
def test_early_response(ending: str) -> None:
    """An early final response (413 during an upload) reaches the client."""
    size = 28 << 20

    def script(connection: Connection) -> None:
        connection.head()
        connection.reply(b"too large", "413 Content Too Large", "Connection: close")
        # Closing with unread data sends a reset, which makes the upload fail.
        if ending == "fin":
            connection.socket.shutdown(socket.SHUT_WR)
            connection.wait_closed()

    with app_with_sidecar(script) as (_, running):
        for _ in range(5):
            with running.connect() as client:
                client.send(b"PUT / HTTP/1.1\r\nHost: s\r\nContent-Length: %d\r\n\r\n" % size)
                upload_thread = upload(client, size)
                answer = client.read_response()
                assert (answer.status, answer.body) == (413, b"too large")
                upload_thread.join()
                assert_answers_challenge(client)


STREAMED_PUT = b"PUT / HTTP/1.1\r\nHost: s\r\nContent-Type: application/grpc-web\r\n"
"""The start of a request whose body the sidecar does not collect."""


def test_early_response_to_expect() -> None:
    """The connection closes, because a rejected client may or may not send the body."""
    script = per_request(lambda connection, _: connection.reply(b"", "417 No"))
    with app_with_sidecar(script) as (_, running), running.connect() as client:
        client.send(STREAMED_PUT + b"Expect: 100-continue\r\nContent-Length: 9\r\n\r\n")
        answer = client.read_response()
        assert (answer.status, answer.header("connection")) == (417, "close")
        assert client.closed()


def test_a_collected_body_reaches_an_app_that_has_responded_early() -> None:
    size = 15 << 20  # more than the sockets can buffer
    has_response = threading.Event()

    def script(connection: Connection) -> None:
        request = connection.head()
        connection.reply(b"", "202 Accepted")
        has_response.wait(WAIT_TIMEOUT)
        connection.read_body(request)
        received.put(len(request.body))

    received = queue.SimpleQueue()
    with app_with_sidecar(script) as (_, running), running.connect() as client:
        client.send(b"PUT / HTTP/1.1\r\nHost: s\r\nContent-Length: %d\r\n\r\n" % size, bytes(size))
        assert client.read_response().status == 202
        assert_answers_challenge(client)
        has_response.set()
        assert received.get(timeout=WAIT_TIMEOUT) == size


@pytest.mark.parametrize("status", ["202 Accepted", "303 See Other"])
def test_a_body_that_the_app_ignores_does_not_precede_the_next_request(status: str) -> None:
    def script(connection: Connection) -> None:
        while True:
            connection.reply(connection.head().method.encode(), status)

    with app_with_sidecar(script) as (app, running), running.connect() as client:
        client.send(STREAMED_PUT + b"Content-Length: 4\r\n\r\nAB")
        assert client.read_response().body == b"PUT"
        client.send(b"CD")
        assert client.closed()
        with running.connect() as second:
            second.send(GET)
            assert second.read_response().body == b"GET"
    assert app.accepted == 2


# --- upgrades


def test_upgrade() -> None:
    """After a 101, bytes flow both ways, and a half-close leaves the other direction open."""

    def script(connection: Connection) -> None:
        accept_websocket(connection, connection.head(), b"early")
        data = b""
        with contextlib.suppress(EOFError):
            while True:
                connection.receive()
                data = bytes(connection.buffer)
        connection.send(b"after:" + data)

    with app_with_sidecar(script) as (app, running), running.connect() as client:
        client.send(HANDSHAKE.format(hostname="shop").encode())
        answer = client.read_response()
        assert answer.status == 101
        assert answer.header("upgrade") == "websocket"
        assert answer.header("connection") == "Upgrade"
        assert client.read_exactly(5) == b"early"
        smuggled = challenge.request(new_challenge())
        client.send(smuggled)
        client.half_close()
        assert client.read_to_end() == b"after:" + smuggled
        assert client.ended == "fin"
    assert app.requests[0].header("connection") == "Upgrade"


def test_upgrade_cut_by_the_app() -> None:
    """A reset of an upgraded stream is propagated as a reset."""

    def script(connection: Connection) -> None:
        accept_websocket(connection, connection.head())
        connection.receive()
        connection.reset()

    with app_with_sidecar(script) as (_, running), running.connect() as client:
        client.send(HANDSHAKE.format(hostname="shop").encode())
        assert client.read_response().status == 101
        client.send(b"x")
        client.read_to_end()
        assert client.ended == "reset"


def test_refused_upgrade() -> None:
    """A 200 response to an upgrade is relayed normally and opens no tunnel."""
    with app_with_sidecar() as (_, running), running.connect() as client:
        client.send(HANDSHAKE.format(hostname="shop").encode())
        assert client.read_response().status == 200
        assert_answers_challenge(client)


# --- memory


def peak_growth(work: Callable[[], None]) -> int:
    """Return how many bytes the peak memory of this process grew during `work`."""
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    work()
    return (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) << 10


def test_large_bodies_are_streamed() -> None:
    """Memory stays bounded for 96 MiB each way, even when either reader stalls."""
    size = 96 << 20
    block = bytes(1 << 20)

    def handle(connection: Connection, request: Request) -> None:
        time.sleep(0.3)
        remaining = size - len(connection.buffer)
        while remaining:
            data = connection.socket.recv(1 << 18)
            remaining -= len(data)
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
        for _ in range(size >> 20):
            connection.send(block)

    with app_with_sidecar(per_request(handle)) as (_, running), running.connect() as client:

        def transfer() -> None:
            client.send(b"PUT / HTTP/1.1\r\nHost: s\r\nContent-Length: %d\r\n\r\n" % size)
            for _ in range(size >> 20):
                client.send(block)
            assert client.final_head().status == 200
            time.sleep(0.3)
            remaining = size - len(client.buffer)
            while remaining:
                data = client.socket.recv(1 << 18)
                assert data
                remaining -= len(data)

        assert peak_growth(transfer) < 16 << 20
