"""Tests for the raw sidecar, which answers one initial challenge and then relays opaque bytes."""

import contextlib
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.challenge import PATH
from smartgw_hosts.sidecar.http import HEAD_TIMEOUT, TUNNEL_TIMEOUT
from smartgw_hosts.sidecar.raw import parse_initial_challenge
from tests.support.apps.upstreams import Connection, Script, Upstream
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.challenges import is_valid_proof, new_challenge
from tests.support.hosts.sidecars import RunningSidecar, sidecar
from tests.support.processes.servers import WAIT_TIMEOUT


def echo(connection: Connection) -> None:
    """Echo data until the client half-closes, then send a final message."""
    while True:
        data = connection.socket.recv(1 << 18)
        if not data:
            connection.send(b"<end>")
            return
        connection.send(data)


@contextmanager
def front(
    script: Script = echo, connections: int = 100
) -> Iterator[tuple[Upstream, RunningSidecar]]:
    app = Upstream(script)
    try:
        with sidecar(app.port, raw=True, connections=connections) as running:
            yield app, running
    finally:
        app.close()


def prove(client: Downstream) -> None:
    host_challenge = new_challenge()
    client.send(challenge.request(host_challenge))
    answer = client.read_response("POST")
    assert is_valid_proof(host_challenge, answer.status, answer.body)


def assert_echoed(client: Downstream, data: bytes) -> None:
    client.send(data)
    assert client.read_exactly(len(data)) == data


def test_challenge_then_bytes() -> None:
    """The challenge that opens a connection is answered, then bytes pass unparsed."""
    with front() as (app, running), running.connect() as client:
        prove(client)
        assert app.accepted == 0
        assert_echoed(client, b"\x00\xff nonsense \r\n\r\n\n")
        assert_echoed(client, challenge.request(new_challenge()))
        assert_echoed(client, bytes(range(256)) * 4000)
        client.half_close()
        assert client.read_to_end() == b"<end>"
        assert client.ended == "fin"


@pytest.mark.parametrize("step", [1, 3, 50])
def test_challenge_in_pieces(step: int) -> None:
    """A challenge works however it is split into packets and whatever follows it."""
    host_challenge = new_challenge()
    raw_request = challenge.request(host_challenge) + b"next"
    with front() as (_, running), running.connect() as client:
        for start in range(0, len(raw_request), step):
            client.send(raw_request[start : start + step])
        answer = client.read_response("POST")
        assert is_valid_proof(host_challenge, answer.status, answer.body)
        assert client.read_exactly(4) == b"next"


def test_a_connection_without_a_challenge_is_relayed() -> None:
    """A connection that does not open with a challenge is relayed from its first byte."""
    raw_request = challenge.request(new_challenge())
    prefixes = [
        b"GET / HTTP/1.1\r\nHost: s\r\n\r\n" + raw_request,
        b"\r\n" + raw_request,
        b"P",
        raw_request.replace(b"POST", b"PUT", 1),
        raw_request.replace(PATH, PATH + b"?", 1),
        raw_request.replace(b"HTTP/1.1", b"HTTP/1.0", 1),
        raw_request.replace(b"Content-Length", b"Content-Length : 1\r\nX", 1),
        raw_request.replace(b"Host", b"Transfer-Encoding: chunked\r\nHost", 1),
        raw_request.replace(b"Content-Length: ", b"Content-Length: 9", 1),
        raw_request.replace(b"\r\nHost", b"\nHost", 1),
        raw_request[:-1],
        b"POST " + PATH + b" HTTP/1.1\r\nX: " + b"x" * 10_000,
    ]
    with front() as (_, running):
        for prefix in prefixes:
            with running.connect() as client:
                client.send(prefix)
                client.half_close()
                assert client.read_to_end() == prefix + b"<end>"


def test_refused_challenge() -> None:
    """A challenge that came through a gateway is refused here, and not relayed."""
    with front() as (app, running), running.connect() as client:
        client.send(
            challenge.request(new_challenge()).replace(b"Accept", b"Via: 1.1 c1\r\nAccept", 1)
        )
        assert client.read_response("POST").status == 403
        assert app.accepted == 0
        assert_echoed(client, b"bytes")


def test_half_close_by_the_app() -> None:
    """The app can still receive data after it half-closes."""
    received: list[bytes] = []
    finished = threading.Event()

    def script(connection: Connection) -> None:
        connection.send(b"hello")
        connection.socket.shutdown(1)
        with contextlib.suppress(EOFError):
            while True:
                connection.receive()
        received.append(bytes(connection.buffer))
        finished.set()

    with front(script) as (_, running), running.connect() as client:
        client.send(b"a")
        assert client.read_to_end() == b"hello"
        client.send(b"bc")
        client.half_close()
        assert finished.wait(WAIT_TIMEOUT)
    assert received == [b"abc"]


def test_resets_pass() -> None:
    """A reset on either side is propagated to the other."""
    started, ended = threading.Event(), threading.Event()

    def script(connection: Connection) -> None:
        connection.receive()
        if connection.buffer == b"die":
            connection.reset()
        else:
            started.set()
            with contextlib.suppress(ConnectionResetError):
                connection.socket.recv(1)
                return
            ended.set()

    with front(script) as (_, running):
        with running.connect() as client:
            client.send(b"die")
            assert client.closed()
            assert client.ended == "reset"
        client = running.connect()
        client.send(b"live")
        assert started.wait(WAIT_TIMEOUT)
        client.reset()
        assert ended.wait(WAIT_TIMEOUT)


def test_app_down() -> None:
    """Without an app, the challenge is still answered, and further data causes a reset."""
    app = Upstream(echo)
    app.close()
    with sidecar(app.port, raw=True) as running, running.connect() as client:
        prove(client)
        client.send(b"x")
        assert client.closed()
        assert client.ended == "reset"


def test_back_pressure() -> None:
    """A side that stops reading blocks the sender after a bounded number of bytes."""
    finished = threading.Event()
    with front(lambda connection: finished.wait(WAIT_TIMEOUT)) as (_, running):
        client = running.connect(timeout=0.3)
        sent = 0
        with contextlib.suppress(TimeoutError):
            while sent < 100 << 20:
                sent += client.socket.send(bytes(65_536))
        assert sent < 32 << 20  # the buffers of two socket pairs, plus the sidecar's
        client.reset()
        finished.set()


def test_waiting_is_bounded() -> None:
    """A connection that never sends anything is closed, while a relayed one stays open."""
    with front() as (_, running), running.connect() as silent, running.connect() as relayed:
        silent.send(b"POST /.well-known/")
        assert_echoed(relayed, b"x")
        running.advance_clock(HEAD_TIMEOUT + 1)
        assert silent.closed()
        assert_echoed(relayed, b"y")


def test_idle_tunnels_are_closed() -> None:
    """An idle tunnel is closed with or without a challenge, while a busy one stays open."""
    with front() as (_, running), running.connect() as proven, running.connect() as other:
        prove(proven)
        for _ in range(6):
            assert_echoed(proven, b"x")
            assert_echoed(other, b"y")
            running.advance_clock(0.8 * TUNNEL_TIMEOUT)
        running.advance_clock(TUNNEL_TIMEOUT)
        assert proven.closed()
        assert other.closed()


def test_a_connection_flood_cannot_lock_out_a_gateway() -> None:
    """Unchallenged tunnels from one address get at most a quarter of the slots."""
    with front(connections=8) as (_, running):
        flood_clients = []
        for number in range(4):
            flood_clients.append(running.connect())
            if number < 2:
                assert_echoed(flood_clients[-1], b"x")
            else:
                assert flood_clients[-1].closed()
        flood_clients[1].reset()
        gateways: list[Downstream] = []
        for _ in range(6):
            wait_until(lambda: running.sidecar.connections == 1 + len(gateways))
            gateways.append(running.connect())
            prove(gateways[-1])
            assert_echoed(gateways[-1], b"z")
        for client in (*flood_clients, *gateways):
            client.reset()


def test_stop() -> None:
    """Idle connections close immediately, and relayed ones are allowed to finish."""
    with front() as (_, running), running.connect() as idle, running.connect() as relayed:
        prove(idle)
        assert_echoed(relayed, b"x")
        stopping = threading.Thread(target=running.stop, args=(WAIT_TIMEOUT,))
        stopping.start()
        assert idle.closed()
        assert_echoed(relayed, b"y")
        relayed.half_close()
        assert relayed.read_to_end() == b"<end>"
        stopping.join(WAIT_TIMEOUT)
        assert not stopping.is_alive()


def test_a_non_challenge_is_detected_as_early_as_possible() -> None:
    """Relaying starts at the first byte that rules out a challenge."""
    raw_request = challenge.request(new_challenge())
    assert all(
        parse_initial_challenge(raw_request[:size]) is None for size in range(len(raw_request))
    )
    assert parse_initial_challenge(raw_request)
    assert parse_initial_challenge(b"G") is False
    assert parse_initial_challenge(b"POST /.well-known/smartgw/challenge ") is None
    assert parse_initial_challenge(b"POST /.well-known/smartgw/challenge?") is False
