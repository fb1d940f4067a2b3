"""A host that opens many connections at once to an app with a short listen queue."""

import asyncio
import socket
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Event, Thread

import pytest

from smartgw_hosts.listen_queue import connect_when_there_is_room
from smartgw_hosts.sidecar.upstream import AppPool

CROWD = 200


class App(HTTPServer):
    """Python's own server, which accepts nothing until it is `started`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.started = Event()
        self.writes: list[int] = []

    def run(self) -> None:
        self.started.wait()
        self.serve_forever(poll_interval=0.01)


class Handler(BaseHTTPRequestHandler):
    server: App

    def do_POST(self) -> None:
        self.server.writes.append(int(self.rfile.read(3)))
        self.send_response_only(204)
        self.end_headers()


@pytest.fixture
def app() -> Iterator[App]:
    with App() as server:
        Thread(target=server.run).start()
        yield server
        server.started.set()
        server.shutdown()


async def test_each_write_of_a_crowd_arrives_once(app: App) -> None:
    pool = AppPool("127.0.0.1", app.server_port)
    probe, _ = await pool.dial(asyncio.Protocol)
    probe.close()

    async def write(number: int) -> bytes:
        reader = asyncio.StreamReader()
        transport, _ = await pool.dial(lambda: asyncio.StreamReaderProtocol(reader))
        app.started.set()
        try:
            transport.write(b"POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: 3\r\n\r\n")
            transport.write(b"%03d" % number)
            return await reader.readline()
        finally:
            transport.close()

    responses = await asyncio.gather(*map(write, range(CROWD)))
    assert set(responses) == {b"HTTP/1.0 204 No Content\r\n"}
    assert sorted(app.writes) == list(range(CROWD))


async def test_a_refusal_is_not_repeated() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            await connect_when_there_is_room("127.0.0.1", closed.getsockname()[1], 0.0)


async def test_a_queue_that_stays_full_ends_with_the_callers_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        address = full.getsockname()
        with socket.create_connection(address), pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await connect_when_there_is_room("127.0.0.1", address[1], 0.0)
