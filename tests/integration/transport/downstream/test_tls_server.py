"""Bursts of TLS handshakes, and clients that stall theirs. The limits are scaled down."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from smartgw.base.os import descriptors
from smartgw.telemetry.counters import Counters, HandshakeFault
from smartgw.transport.downstream import tls_server
from smartgw.transport.downstream.certificates import ServerTls
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.tls_server import Handshakes, PeerHandshakes, TlsTransport
from smartgw.transport.timeouts import DeadlineChecker
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import FlushQueue
from tests.support.clients.tls import WILDCARDS, client_context, write_certificate
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.samples.settings import combined_settings

SLOTS = 8
PLACES = 40


class Greeting(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).write(b"hello")


class Server:
    """A listener that greets clients after their handshake, and never times them out."""

    def __init__(self, folder: Path, sock: socket.socket, stack: contextlib.ExitStack) -> None:
        files = write_certificate(folder)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.sslobject_class = ServerTls
        self._context.load_cert_chain(files["certificate"], files["key"])
        self._client = client_context()
        self._socket = sock
        self._stack = stack
        loop = asyncio.get_running_loop()
        self.counters = Counters()
        settings = combined_settings({"base_domains": [WILDCARDS[0]]})
        handler = Mock(counters=self.counters, flush_queue=FlushQueue(loop))
        self.listener = Listener(settings, handler, loop, DeadlineChecker(loop, 1), HeadLimits())
        self.peak = 0

    async def start(self, kind: Callable[[Listener], Handshakes] = Handshakes) -> None:
        handshakes = kind(self.listener)
        await self.listener.listen(
            [self._socket],
            lambda: TlsTransport(handshakes, self._accept, lambda _: Greeting(), None),
        )

    def _accept(self, _: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> Any:
        self.peak = max(self.peak, len(self.listener.prefaces))
        return self._context.wrap_bio(incoming, outgoing, server_side=True)

    def hello(self) -> bytes:
        outgoing = ssl.MemoryBIO()
        tls = self._client.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=WILDCARDS[0])
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.do_handshake()
        return outgoing.read()

    def stall(self, source: str, data: bytes) -> socket.socket:
        """Connect, send some data, and then do nothing."""
        client = socket.create_connection(self._socket.getsockname(), source_address=(source, 0))
        self._stack.enter_context(client).sendall(data)
        return client

    async def attempts(self, source: str) -> int:
        """Return how many attempts a client needs if it retries at once."""
        count = 0
        async with asyncio.timeout(WAIT_TIMEOUT):
            while True:
                count += 1
                with contextlib.suppress(ConnectionError, ssl.SSLError):
                    reader, writer = await asyncio.open_connection(
                        *self._socket.getsockname(),
                        ssl=self._client,
                        server_hostname=WILDCARDS[0],
                        local_addr=(source, 0),
                    )
                    # This also keeps the writer, which would close the connection when collected.
                    self._stack.callback(writer.close)
                    self._stack.callback(writer.transport.abort)
                    assert await reader.read(5) == b"hello"
                    return count


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Server]:
    monkeypatch.setattr(tls_server, "MAX_HANDSHAKES", SLOTS)
    monkeypatch.setattr(tls_server, "MAX_UNFINISHED", PLACES)
    monkeypatch.setattr(tls_server, "_ACCEPT_HEADROOM", 8)
    monkeypatch.setattr(tls_server, "grace_seconds", lambda _: 3600.0)
    monkeypatch.setattr(descriptors, "auxiliary_file_limit", lambda: PLACES)
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        instance = Server(tmp_path, sock, stack)
        stack.callback(instance.listener.close)
        yield instance
    await asyncio.sleep(0)


def addresses(count: int) -> list[str]:
    return [f"127.0.1.{number + 1}" for number in range(count)]


@pytest.mark.parametrize("sources", [["127.0.1.1"] * PLACES, addresses(2 * PLACES)])
async def test_a_burst_is_served_without_retries(server: Server, sources: list[str]) -> None:
    await server.start()
    assert set(await asyncio.gather(*map(server.attempts, sources))) == {1}
    assert server.peak <= PLACES


@pytest.mark.extended
@pytest.mark.parametrize("kind", [Handshakes, PeerHandshakes])
@pytest.mark.parametrize("sources", [["127.0.1.1"] * 2 * PLACES, addresses(2 * PLACES)])
async def test_clients_that_retry_at_once_waste_no_handshake(
    server: Server, kind: type[Handshakes], sources: list[str]
) -> None:
    await server.start(kind)
    await asyncio.gather(*map(server.attempts, sources))
    assert server.counters.tls_handshakes == len(sources)


@pytest.mark.parametrize("abandons", [False, True])
async def test_only_abandoned_handshakes_lead_to_the_slow_lane(
    server: Server, monkeypatch: pytest.MonkeyPatch, abandons: bool
) -> None:
    """A burst has many handshakes in progress before the first one finishes."""
    monkeypatch.setattr(tls_server, "MAX_HANDSHAKES", PLACES)
    await server.start()
    scheduler = server.listener.scheduler
    clients = [server.stall("127.0.1.1", server.hello()) for _ in range(SLOTS)]
    async with asyncio.timeout(WAIT_TIMEOUT):
        for client in clients:
            client.setblocking(False)
            assert await asyncio.get_running_loop().sock_recv(client, 1)
        if abandons:
            for client in clients:
                client.close()
            while server.listener.prefaces:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    assert (scheduler._lane("127.0.1.1") is scheduler._slow) == abandons


async def test_a_client_may_open_all_connections_before_it_writes(server: Server) -> None:
    """Load generators do this. If their new connections evicted the old, none would finish."""
    await server.start()
    first = server.stall("127.0.1.1", b"")
    for _ in range(2 * PLACES):
        server.stall("127.0.1.1", b"")
    assert await server.attempts("127.0.2.1") == 1
    first.sendall(server.hello())
    first.setblocking(False)
    async with asyncio.timeout(WAIT_TIMEOUT):
        assert await asyncio.get_running_loop().sock_recv(first, 1)


@pytest.mark.extended
@pytest.mark.parametrize("kind", [Handshakes, PeerHandshakes])
@pytest.mark.parametrize("sent", [0, 10, None], ids=["silent", "partial hello", "hello"])
async def test_one_stalling_address_delays_no_other(
    server: Server, kind: type[Handshakes], sent: int | None
) -> None:
    """The other client is served although the grace period of the stalled ones never ends."""
    await server.start(kind)
    for _ in range(2 * PLACES):
        server.stall("127.0.1.1", server.hello()[:sent])
    assert await server.attempts("127.0.2.1") == 1
    assert server.counters.tls_handshake_failures[HandshakeFault.OVERLOADED]
    assert server.peak <= PLACES


@pytest.mark.extended
@pytest.mark.parametrize("sent", [0, 10, None], ids=["silent", "partial hello", "hello"])
async def test_many_stalling_addresses_do_not_keep_accepting_paused(
    server: Server, monkeypatch: pytest.MonkeyPatch, sent: int | None
) -> None:
    monkeypatch.setattr(tls_server, "grace_seconds", lambda _: 0.05)
    await server.start()
    for source in addresses(2 * PLACES):
        server.stall(source, server.hello()[:sent])
    await server.attempts("127.0.2.1")
    assert server.peak <= PLACES
