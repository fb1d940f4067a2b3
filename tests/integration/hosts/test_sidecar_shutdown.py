"""Tests for sidecar shutdown and startup failures."""

import asyncio
import contextlib
import errno
import socket
import threading

import pytest

from smartgw_hosts.sidecar.server import Sidecar
from tests.support.apps.upstreams import (
    Connection,
    Request,
    per_request,
)
from tests.support.hosts.challenges import responder
from tests.support.hosts.sidecar_client import GET, app_with_sidecar, assert_answers_challenge
from tests.support.processes.servers import WAIT_TIMEOUT


def test_graceful_stop() -> None:
    """Stopping ends idle connections, finishes what is in flight and accepts no more."""
    started, release = threading.Event(), threading.Event()

    def handle(connection: Connection, request: Request) -> None:
        started.set()
        assert release.wait(WAIT_TIMEOUT)
        connection.reply(b"done")

    with app_with_sidecar(per_request(handle)) as (_, running):
        idle, busy = running.connect(), running.connect()
        assert_answers_challenge(idle)
        busy.send(GET)
        assert started.wait(WAIT_TIMEOUT)
        stopping = threading.Thread(target=running.stop, args=(WAIT_TIMEOUT,))
        stopping.start()
        assert idle.closed()
        with socket.socket() as late_client:
            assert late_client.connect_ex(("127.0.0.1", running.port)) == errno.ECONNREFUSED
        assert stopping.is_alive()
        release.set()
        answer = busy.read_response()
        assert (answer.body, answer.header("connection")) == (b"done", "close")
        assert busy.closed()
        busy.close()
        stopping.join(WAIT_TIMEOUT)
        assert not stopping.is_alive()
        idle.close()


def test_stop_aborts_requests_after_the_timeout() -> None:
    """Requests that are still in flight after the grace period are aborted."""
    started, release = threading.Event(), threading.Event()

    def never_respond(connection: Connection, request: Request) -> None:
        started.set()
        release.wait(WAIT_TIMEOUT)

    with app_with_sidecar(per_request(never_respond)) as (_, running), running.connect() as client:
        try:
            client.send(GET)
            assert started.wait(WAIT_TIMEOUT)
            running.stop(0.7)
            assert client.closed()
            assert not release.is_set()
        finally:
            release.set()


def test_port_is_taken() -> None:
    """A port that cannot be bound is a startup error."""
    with app_with_sidecar() as (_, running):
        second = Sidecar(responder(), ("127.0.0.1", running.port), ("127.0.0.1", 1))
        with pytest.raises(OSError, match="in use"):
            asyncio.run(second.start())


@pytest.mark.parametrize("iterations", range(6))
async def test_stopping_closes_a_connection_that_is_being_accepted(iterations: int) -> None:
    """An accept takes several event loop iterations, and the sidecar may stop in any."""
    sidecar = Sidecar(responder(), ("127.0.0.1", 0), ("127.0.0.1", 1))
    await sidecar.start()
    with socket.create_connection(("127.0.0.1", sidecar.port)) as client:
        client.setblocking(False)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await sidecar.stop(0)
        with contextlib.suppress(ConnectionError):
            async with asyncio.timeout(WAIT_TIMEOUT):
                assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
