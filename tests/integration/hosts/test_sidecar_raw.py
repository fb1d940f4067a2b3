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
from tests.support.gateway import wait_until
from tests.support.hosts.challenges import is_valid_proof, new_challenge
from tests.support.hosts.sidecars import RunningSidecar, sidecar
from tests.support.raw_http import Downstream
from tests.support.servers import PATIENCE
from tests.support.upstreams import Connection, Script, Upstream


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
    asked = new_challenge()
    client.send(challenge.request(asked))
    answer = client.read_response("POST")
    assert is_valid_proof(asked, answer.status, answer.body)


def echoed(client: Downstream, data: bytes) -> None:
    client.send(data)
    assert client.read_exactly(len(data)) == data


def test_challenge_then_bytes() -> None:
    """12.4: the challenge that opens a connection is answered, then bytes pass unparsed."""
    with front() as (app, running), running.connect() as client:
        prove(client)
        assert app.accepted == 0
        echoed(client, b"\x00\xff nonsense \r\n\r\n\n")
        echoed(client, challenge.request(new_challenge()))
        echoed(client, bytes(range(256)) * 4000)
        client.half_close()
        assert client.read_to_end() == b"<end>"
        assert client.ended == "fin"


@pytest.mark.parametrize("step", [1, 3, 50])
def test_challenge_in_pieces(step: int) -> None:
    """12.4: a challenge works however it is split into packets and whatever follows it."""
    asked = new_challenge()
    whole = challenge.request(asked) + b"next"
    with front() as (_, running), running.connect() as client:
        for start in range(0, len(whole), step):
            client.send(whole[start : start + step])
        answer = client.read_response("POST")
        assert is_valid_proof(asked, answer.status, answer.body)
        assert client.read_exactly(4) == b"next"


def test_no_challenge_is_relayed() -> None:
    """12.4: a connection that does not open with a challenge is relayed from its first byte."""
    whole = challenge.request(new_challenge())
    openings = [
        b"GET / HTTP/1.1\r\nHost: s\r\n\r\n" + whole,
        b"\r\n" + whole,
        b"P",
        whole.replace(b"POST", b"PUT", 1),
        whole.replace(PATH, PATH + b"?", 1),
        whole.replace(b"HTTP/1.1", b"HTTP/1.0", 1),
        whole.replace(b"Content-Length", b"Content-Length : 1\r\nX", 1),
        whole.replace(b"Host", b"Transfer-Encoding: chunked\r\nHost", 1),
        whole.replace(b"Content-Length: ", b"Content-Length: 9", 1),
        whole.replace(b"\r\nHost", b"\nHost", 1),
        whole[:-1],
        b"POST " + PATH + b" HTTP/1.1\r\nX: " + b"x" * 10_000,
    ]
    with front() as (_, running):
        for opening in openings:
            with running.connect() as client:
                client.send(opening)
                client.half_close()
                assert client.read_to_end() == opening + b"<end>"


def test_refused_challenge() -> None:
    """2.1: a challenge that came through a gateway is refused here, and not relayed."""
    with front() as (app, running), running.connect() as client:
        client.send(
            challenge.request(new_challenge()).replace(b"Accept", b"Via: 1.1 c1\r\nAccept", 1)
        )
        assert client.read_response("POST").status == 403
        assert app.accepted == 0
        echoed(client, b"bytes")


def test_half_close_by_the_app() -> None:
    """12.4: the app can still receive data after it half-closes."""
    got: list[bytes] = []
    over = threading.Event()

    def script(connection: Connection) -> None:
        connection.send(b"hello")
        connection.socket.shutdown(1)
        with contextlib.suppress(EOFError):
            while True:
                connection.more()
        got.append(bytes(connection.buffer))
        over.set()

    with front(script) as (_, running), running.connect() as client:
        client.send(b"a")
        assert client.read_to_end() == b"hello"
        client.send(b"bc")
        client.half_close()
        assert over.wait(PATIENCE)
    assert got == [b"abc"]


def test_resets_pass() -> None:
    """12.4: a reset on either side is propagated to the other."""
    begun, ended = threading.Event(), threading.Event()

    def script(connection: Connection) -> None:
        connection.more()
        if connection.buffer == b"die":
            connection.reset()
        else:
            begun.set()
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
        assert begun.wait(PATIENCE)
        client.reset()
        assert ended.wait(PATIENCE)


def test_app_down() -> None:
    """12.4: without an app, the challenge is still answered, and further data causes a reset."""
    app = Upstream(echo)
    app.close()
    with sidecar(app.port, raw=True) as running, running.connect() as client:
        prove(client)
        client.send(b"x")
        assert client.closed()
        assert client.ended == "reset"


def test_back_pressure() -> None:
    """3.6: a side that stops reading blocks the sender after a bounded number of bytes."""
    over = threading.Event()
    with front(lambda connection: over.wait(PATIENCE)) as (_, running):
        client = running.connect(timeout=0.3)
        sent = 0
        with contextlib.suppress(TimeoutError):
            while sent < 100 << 20:
                sent += client.socket.send(bytes(65_536))
        assert sent < 32 << 20  # the buffers of two socket pairs, plus the sidecar's
        client.reset()
        over.set()


def test_waiting_is_bounded() -> None:
    """3.11: a connection that never sends anything is closed, while a relayed one stays open."""
    with front() as (_, running), running.connect() as silent, running.connect() as relayed:
        silent.send(b"POST /.well-known/")
        echoed(relayed, b"x")
        running.advance_clock(HEAD_TIMEOUT + 1)
        assert silent.closed()
        echoed(relayed, b"y")


def test_tunnels_that_carry_nothing_are_ended() -> None:
    """3.11: an idle tunnel is closed with or without a challenge, while a busy one stays open."""
    with front() as (_, running), running.connect() as proven, running.connect() as other:
        prove(proven)
        for _ in range(6):
            echoed(proven, b"x")
            echoed(other, b"y")
            running.advance_clock(0.8 * TUNNEL_TIMEOUT)
        running.advance_clock(TUNNEL_TIMEOUT)
        assert proven.closed()
        assert other.closed()


def test_no_crowd_keeps_a_gateway_out() -> None:
    """3.11: unchallenged tunnels from one address get at most a quarter of the slots."""
    with front(connections=8) as (_, running):
        crowd = []
        for number in range(4):
            crowd.append(running.connect())
            if number < 2:
                echoed(crowd[-1], b"x")
            else:
                assert crowd[-1].closed()
        crowd[1].reset()
        gateways: list[Downstream] = []
        for _ in range(6):
            wait_until(lambda: running.sidecar.connections == 1 + len(gateways))
            gateways.append(running.connect())
            prove(gateways[-1])
            echoed(gateways[-1], b"z")
        for client in (*crowd, *gateways):
            client.reset()


def test_stop() -> None:
    """11.1: idle connections close immediately, and relayed ones are allowed to finish."""
    with front() as (_, running), running.connect() as idle, running.connect() as relayed:
        prove(idle)
        echoed(relayed, b"x")
        stopping = threading.Thread(target=running.stop, args=(PATIENCE,))
        stopping.start()
        assert idle.closed()
        echoed(relayed, b"y")
        relayed.half_close()
        assert relayed.read_to_end() == b"<end>"
        stopping.join(PATIENCE)
        assert not stopping.is_alive()


def test_opening_is_judged_as_early_as_possible() -> None:
    """12.4: relaying starts at the first byte that rules out a challenge."""
    whole = challenge.request(new_challenge())
    assert all(parse_initial_challenge(whole[:size]) is None for size in range(len(whole)))
    assert parse_initial_challenge(whole)
    assert parse_initial_challenge(b"G") is False
    assert parse_initial_challenge(b"POST /.well-known/smartgw/challenge ") is None
    assert parse_initial_challenge(b"POST /.well-known/smartgw/challenge?") is False
