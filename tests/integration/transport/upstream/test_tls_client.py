"""Tests the TLS client against standard library servers."""

import asyncio
import contextlib
import gc
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.routing.rules.document import UpstreamUrl
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.dialer import ConnectFailed, Dialer
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.tls_client import TlsClient
from smartgw_hosts.http.writer import FlushQueue
from tests.support.clients.tls import client_context, write_certificate
from tests.support.processes.servers import WAIT_TIMEOUT

NAME = "a.smart-app.test"
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class RecordingProtocol(asyncio.Protocol):
    """An application protocol that records its callbacks."""

    def __init__(self) -> None:
        self.connected = False
        self.received = bytearray()
        self.largest = 0
        self.lost = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.connected = True

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.largest = max(self.largest, len(data))

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()


@pytest.fixture
def context(tmp_path: Path) -> ssl.SSLContext:
    """Return a server TLS context for `NAME`."""
    files = write_certificate(tmp_path)
    connected = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    connected.load_cert_chain(files["certificate"], files["key"])
    return connected


async def listening(serve: Serve, context: ssl.SSLContext | None) -> asyncio.Server:
    """Start a server that speaks TLS if it has a context."""

    async def serve_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            await serve(reader, writer)

    return await asyncio.start_server(serve_once, "127.0.0.1", 0, ssl=context)


@contextlib.asynccontextmanager
async def dial(
    serve: Serve, context: ssl.SSLContext | None, name: str = NAME
) -> AsyncIterator[tuple[TlsClient, RecordingProtocol]]:
    """Connect to a new server."""
    loop, protocol = asyncio.get_running_loop(), RecordingProtocol()
    server = await listening(serve, context)
    async with server, asyncio.timeout(WAIT_TIMEOUT):
        client = TlsClient(loop, FlushQueue(loop), client_context(), name, protocol)
        socket, _ = await loop.create_connection(lambda: client, *server.sockets[0].getsockname())
        with contextlib.closing(socket):
            yield client, protocol


def with_handshake(context: ssl.SSLContext, follow: Callable[[ssl.SSLObject], bytes]) -> Serve:
    """Return a TLS 1.2 server that appends the output of `follow` to its last handshake message."""
    context.maximum_version = ssl.TLSVersion.TLSv1_2

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(incoming, outgoing, server_side=True)
        while tls.version() is None:
            writer.write(outgoing.read())
            incoming.write(await reader.read(65_536))
            with contextlib.suppress(ssl.SSLWantReadError):
                tls.do_handshake()
        raw = follow(tls)
        writer.write(outgoing.read() + raw)

    return serve


async def test_tiny_records_after_the_handshake_yield_to_the_event_loop(
    context: ssl.SSLContext,
) -> None:
    """Tiny TLS records after the handshake are batched, so they cannot block the loop."""

    def tiny(tls: ssl.SSLObject) -> bytes:
        for _ in range(2_000):
            tls.write(b"x")
        return b""

    async with dial(with_handshake(context, tiny), None) as (_, protocol):
        await protocol.lost.wait()
    assert protocol.largest < len(protocol.received) == 2_000


async def dial_error(serve: Serve, pinned: bytes | None) -> str:
    """Dial a server as an upstream URL from rules, and return the reason for the failure."""
    loop = asyncio.get_running_loop()
    settings = Settings.model_validate(
        {
            "cluster": "c1",
            "base_domains": ["apps.test"],
            "host_networks": ["127.0.0.0/8"],
            # The first connection loads the system's CAs, which is slow on a busy machine.
            "upstream": {"connect_timeout": 20.0},
        }
    )
    dialer = Dialer(settings, loop, DeadlineChecker(loop, 1.0), HeadLimits(), lambda: None)
    handler: Any = SimpleNamespace(counters=Counters(), flush_queue=FlushQueue(loop))
    dialer.handler = handler
    async with await listening(serve, None) as server:
        url = UpstreamUrl(True, "127.0.0.1", server.sockets[0].getsockname()[1])
        try:
            await dialer.dial_url(url, pinned)
        except ConnectFailed as failed:
            return failed.verdict.detail
    raise AssertionError("it has connected")


async def test_a_pinned_key_of_a_broken_connection(context: ssl.SSLContext) -> None:
    """OpenSSL returns no certificate after a bad record, which must fail without a crash."""
    serve = with_handshake(context, lambda _: b"\x17\x03\x03\x00\x20" + bytes(32))
    assert "pinned" in await dial_error(serve, bytes(32))


async def test_a_failed_handshake_leaves_no_cycle() -> None:
    """A failed handshake leaves no reference cycle for the garbage collector."""

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65_536)
        writer.write(b"HTTP/1.1 400 Bad\r\n\r\n")

    def count_clients() -> int:
        return sum(type(obj) is TlsClient for obj in gc.get_objects())

    gc.disable()
    try:
        before = count_clients()
        assert "TLS" in await dial_error(refuse, bytes(32))
        async with asyncio.timeout(WAIT_TIMEOUT):
            while count_clients() > before:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    finally:
        gc.enable()


async def test_megabytes_pass_both_ways(context: ssl.SSLContext) -> None:
    """Data arrives complete and in order, and EOF follows the last byte."""
    sent = os.urandom(3_000_000)

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(len(sent)))
        await writer.drain()

    async with dial(echo, context) as (client, protocol):
        assert await client.outcome is None
        client.write(sent[:100])
        client.write(sent[100:])
        await protocol.lost.wait()
    assert protocol.received == sent


@pytest.mark.parametrize(
    ("reply", "error"), [(b"", ConnectionResetError), (b"HTTP/1.1 400 Bad\r\n\r\n", ssl.SSLError)]
)
async def test_a_server_without_tls(reply: bytes, error: type[OSError]) -> None:
    """The application protocol gets no callbacks if the handshake fails."""

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65_536)
        writer.write(reply)

    async with dial(refuse, None) as (client, protocol):
        assert isinstance(await client.outcome, error)
    assert not protocol.connected
    assert not protocol.received


async def test_a_certificate_for_another_name(context: ssl.SSLContext) -> None:
    """The certificate is verified against the requested name, not the dialed address."""

    async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        raise AssertionError("the handshake has succeeded")

    async with dial(ignore, context, "other.test") as (client, protocol):
        assert isinstance(await client.outcome, ssl.SSLCertVerificationError)
    assert not protocol.connected
