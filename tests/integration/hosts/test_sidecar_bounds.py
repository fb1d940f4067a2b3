"""Tests that idle or stalled clients cannot tie up a sidecar's connections."""

import contextlib
import threading

import pytest

from smartgw_hosts.protocol import challenge
from smartgw_hosts.sidecar.http import (
    BODY_TIMEOUT,
    HEAD_TIMEOUT,
    IDLE_TIMEOUT,
    NEVER,
    TUNNEL_TIMEOUT,
    WRITE_TIMEOUT,
)
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.sidecar_client import GET, app_with_sidecar, assert_answers_challenge
from tests.support.processes.servers import WAIT_TIMEOUT

SWITCHING_PROTOCOLS = (
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n"
)


@pytest.mark.parametrize(
    "partial_body", [b"", b"3", b"12345", b"GET / HTTP/1.1\r\n\r\n"], ids=["none", "1", "5", "odd"]
)
@pytest.mark.parametrize("path", [b"/", challenge.PATH])
def test_stalled_bodies_time_out(partial_body: bytes, path: bytes) -> None:
    """A client cannot hold a connection by announcing a body and never sending it."""
    with app_with_sidecar() as (_, running), running.connect() as client:
        client.send(
            b"POST %s HTTP/1.1\r\nHost: s\r\nContent-Length: 99\r\n\r\n" % path + partial_body
        )
        running.wait_for_deadline(HEAD_TIMEOUT if path == challenge.PATH else BODY_TIMEOUT)
        running.advance_clock(BODY_TIMEOUT + 1)
        assert client.closed()
        wait_until(lambda: running.sidecar.connections == 0)


def test_a_slow_body_does_not_time_out() -> None:
    """Progress resets the timeout, and the app may take its time to respond."""
    finished = threading.Event()

    def respond_slowly(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        assert finished.wait(WAIT_TIMEOUT)
        connection.reply(b"done")

    with app_with_sidecar(per_request(respond_slowly)) as (_, running), running.connect() as client:
        client.send(b"POST / HTTP/1.1\r\nHost: s\r\nContent-Length: 6\r\n\r\n")
        for _ in range(6):
            running.wait_for_deadline(BODY_TIMEOUT)
            running.advance_clock(0.8 * BODY_TIMEOUT)
            client.send(b"x")
        running.wait_for_deadline(NEVER)
        running.advance_clock(1_000_000)
        finished.set()
        assert client.read_response().body == b"done"


def test_an_unread_response_times_out() -> None:
    """A client cannot hold a connection by requesting a large body and not reading it."""
    script = per_request(lambda connection, _: connection.reply(bytes(64 << 20)))
    with app_with_sidecar(script) as (_, running), running.connect(receive_buffer=4096) as client:
        client.send(GET)
        running.wait_for_deadline(WRITE_TIMEOUT)
        running.advance_clock(WRITE_TIMEOUT + 1)
        wait_until(lambda: running.sidecar.connections == 0)


def test_idle_tunnels_are_closed() -> None:
    """An idle tunnel is closed on both sides, while an active one stays open."""
    closed_event = threading.Event()

    def script(connection: Connection) -> None:
        connection.head()
        connection.send(SWITCHING_PROTOCOLS)
        with contextlib.suppress(OSError):
            while data := connection.socket.recv(10):
                connection.send(data)
        closed_event.set()

    with app_with_sidecar(script) as (_, running), running.connect() as client:
        client.send(b"GET / HTTP/1.1\r\nHost: s\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n")
        assert client.head().status == 101
        for _ in range(6):
            running.advance_clock(0.8 * TUNNEL_TIMEOUT)
            client.send(b"x")
            assert client.read_exactly(1) == b"x"
        running.advance_clock(TUNNEL_TIMEOUT + 1)
        assert client.closed()
        assert closed_event.wait(WAIT_TIMEOUT)


def test_a_connection_flood_cannot_lock_out_a_gateway() -> None:
    """Unchallenged connections get at most half of the slots, or a quarter per address.

    Connections that send nothing are evicted.
    """
    with app_with_sidecar(connections=8) as (_, running):
        flood_clients = []
        for _ in range(10):
            flood_clients.append(running.connect())
            flood_clients[-1].send(b"POST / HTTP/1.1\r\nHost: s\r\nContent-Length: 9\r\n\r\n")
        wait_until(lambda: running.sidecar.connections == 2)
        gateways: list[Downstream] = []
        # Which two survive depends on which ones sent data before the others connected.
        held = [client for client in flood_clients if not client.closed(0.2)]
        assert len(held) == 2
        held[0].reset()
        for _ in range(6):
            wait_until(lambda: running.sidecar.connections == 1 + len(gateways))
            gateways.append(running.connect())
            assert_answers_challenge(gateways[-1])
        for client in (*flood_clients, *gateways):
            client.reset()


def test_bounded_connections() -> None:
    """The number of connections is limited, and a freed slot is reused."""
    with app_with_sidecar(connections=2) as (_, running):
        first = running.connect()
        assert_answers_challenge(first)
        second = running.connect()
        assert_answers_challenge(second)
        third = running.connect()
        assert third.closed()
        first.close()
        wait_until(lambda: running.sidecar.connections == 1)
        with running.connect() as fourth:
            assert_answers_challenge(fourth)
        second.close()
        third.close()


def test_slow_request_heads_time_out() -> None:
    """A late request head gets 408, and an idle connection is closed."""
    with app_with_sidecar() as (_, running), running.connect() as slow:
        slow.send(b"GET / HT")
        running.wait_for_deadline(HEAD_TIMEOUT)
        running.advance_clock(HEAD_TIMEOUT + 1)
        assert slow.read_response().status == 408
    with app_with_sidecar() as (_, running), running.connect() as idle:
        assert_answers_challenge(idle)
        running.wait_for_deadline(IDLE_TIMEOUT)
        running.advance_clock(IDLE_TIMEOUT + 1)
        assert idle.closed()
