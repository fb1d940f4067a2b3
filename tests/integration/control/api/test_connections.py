"""Tests for the timeouts and the connection limit of the internal listener."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from aiohttp import web

from smartgw.control.api.server import ConnectionTable, serve_on
from smartgw.settings.sections.timeouts import TimeoutsConfig
from tests.support.api.server import serving

SHORT_TIMEOUTS = TimeoutsConfig(
    request_headers=1.0, request_body_idle=1.0, keepalive=1.0, response_body_idle=1.0
)
# Well above the delays of a busy machine, but below the default timeouts.
WAIT_TIMEOUT = 9.0
GET = b"GET / HTTP/1.1\r\nHost: gw\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: gw\r\nContent-Length: 8\r\n\r\n"


async def _answer(request: web.Request) -> web.Response:
    length = len(await request.read())
    return web.Response(
        body=b"x" * int(request.query.get("bytes", "2")), headers={"L": f"{length}"}
    )


def _application() -> web.Application:
    application = web.Application()
    application.router.add_route("*", "/", _answer)
    return application


@pytest.fixture
async def address() -> AsyncIterator[str]:
    async with serving(_application(), SHORT_TIMEOUTS) as served:
        yield served


class Client:
    """A connection that sends raw bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def answer(self) -> bytes:
        """Read a response that has a two-byte body, and return its head."""
        async with asyncio.timeout(WAIT_TIMEOUT):
            head = await self.reader.readuntil(b"\r\n\r\n")
            await self.reader.readexactly(2)
            return head

    async def closed(self) -> bool:
        """Wait until the server closes the connection, discarding any data."""
        try:
            async with asyncio.timeout(WAIT_TIMEOUT):
                await self.reader.read()
        except TimeoutError:
            return False
        except ConnectionError:
            pass
        return True


Connect = Callable[[str], Awaitable[Client]]


@pytest.fixture
async def connect() -> AsyncIterator[Connect]:
    """Yield a function that connects clients, and close them after the test."""
    clients: list[Client] = []

    async def open_client(address: str) -> Client:
        host, _, port = address.rpartition(":")
        clients.append(Client(*await asyncio.open_connection(host, int(port))))
        return clients[-1]

    yield open_client
    for client in clients:
        client.writer.close()
        with contextlib.suppress(ConnectionError):
            await client.writer.wait_closed()


@pytest.mark.parametrize(
    "sent",
    [b"", GET[:-2], GET + GET[:-2], POST, POST + b"half"],
    ids=["silent", "half a head", "half a second head", "no body", "half a body"],
)
async def test_a_stalled_request_times_out(connect: Connect, address: str, sent: bytes) -> None:
    """Both the request head and each part of the body have a timeout."""
    client = await connect(address)
    client.writer.write(sent)
    assert await client.closed()


async def test_an_idle_connection_is_closed(connect: Connect, address: str) -> None:
    """Keep-alive connections have an idle timeout."""
    client = await connect(address)
    client.writer.write(GET)
    assert b" 200 " in await client.answer()
    assert await client.closed()


async def test_a_slow_head_times_out_but_a_slow_body_does_not(
    connect: Connect, address: str
) -> None:
    """The head timeout covers the entire head, while body progress resets the timer."""
    client, slow = await connect(address), await connect(address)
    slow.writer.write(POST)
    for _ in range(8):
        client.writer.write(GET[:1])
        slow.writer.write(b"x")
        await asyncio.sleep(0.3)
    assert b"L: 8" in await slow.answer()
    assert await client.closed()


async def test_a_client_that_never_reads_times_out() -> None:
    """A response that makes no progress is aborted."""
    with socket.create_server(("127.0.0.1", 0)) as sock, socket.socket() as client:
        runner = await serve_on(_application(), sock, SHORT_TIMEOUTS, 100)
        try:
            client.connect(sock.getsockname())
            client.sendall(GET.replace(b"/ ", b"/?bytes=50000000 "))
            assert runner.server is not None
            async with asyncio.timeout(WAIT_TIMEOUT):
                while not runner.server.requests_count or runner.server.connections:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        finally:
            await runner.cleanup()


async def test_the_connection_limit_closes_the_longest_idle_connections(connect: Connect) -> None:
    """Connections are bounded, and an active client is still served."""
    async with serving(_application(), max_connections=8) as address:
        idle_clients = [await connect(address) for _ in range(40)]
        for _ in range(3):
            client = await connect(address)
            client.writer.write(GET)
            assert b" 200 " in await client.answer()
        closed_flags = [await connection.closed() for connection in idle_clients[:30]]
        assert all(closed_flags)


def test_the_longest_idle_connection_is_evicted() -> None:
    """Connections from the same address are evicted first, and busy ones never are."""
    table: ConnectionTable[int] = ConnectionTable(8)
    for connection in range(6):
        assert table.add(connection, "192.0.2.1") == (True, None)
    table.mark_busy(0)
    assert table.add(6, "192.0.2.1") == (True, 1)  # no more than three quarters
    assert table.add(7, "192.0.2.2") == (True, None)
    assert table.add(8, "192.0.2.2") == (True, None)
    assert table.add(9, "192.0.2.3") == (True, 2)  # the table is full
    table.mark_idle(0)
    for connection in (3, 4, 5, 6, 7, 8, 9):
        table.mark_busy(connection)
    assert table.add(10, "192.0.2.3") == (True, 0)
    table.mark_busy(10)
    assert table.add(11, "192.0.2.4") == (False, None)
    assert len(table) == 8
    for connection in range(12):
        table.remove(connection)
    assert len(table) == 0
    assert table.add(12, "192.0.2.1") == (True, None)
