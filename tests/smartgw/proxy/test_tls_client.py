"""tls_client.py, against servers of the standard library (contract 2.5, 4.5, 15.9)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from smartgw.transport.upstream.tls_client import TlsClient
from smartgw_hosts.http.writer import FlushQueue
from tests.servers import PATIENCE
from tests.tls import trusting, write_certificate

NAME = "a.smart-app.test"
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Above(asyncio.Protocol):
    """Notes what it is told."""

    def __init__(self) -> None:
        self.made = False
        self.received = bytearray()
        self.lost = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.made = True

    def data_received(self, data: bytes) -> None:
        self.received += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()


@pytest.fixture
def context(tmp_path: Path) -> ssl.SSLContext:
    """That of a server for `NAME`."""
    files = write_certificate(tmp_path)
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    made.load_cert_chain(files["certificate"], files["key"])
    return made


@contextlib.asynccontextmanager
async def dialled(
    serve: Serve, context: ssl.SSLContext | None, name: str = NAME
) -> AsyncIterator[tuple[TlsClient, Above]]:
    """Connect to a server that speaks TLS if it has a context."""
    loop, above = asyncio.get_running_loop(), Above()

    async def once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            await serve(reader, writer)

    server = await asyncio.start_server(once, "127.0.0.1", 0, ssl=context)
    async with server, asyncio.timeout(PATIENCE):
        client = TlsClient(loop, FlushQueue(loop), trusting(), name, above)
        socket, _ = await loop.create_connection(lambda: client, *server.sockets[0].getsockname())
        with contextlib.closing(socket):
            yield client, above


async def test_megabytes_pass_both_ways(context: ssl.SSLContext) -> None:
    """2.5: whole and in order, and the end comes after the last byte."""
    sent = os.urandom(3_000_000)

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(len(sent)))
        await writer.drain()

    async with dialled(echo, context) as (client, above):
        assert await client.outcome is None
        client.write(sent[:100])
        client.write(sent[100:])
        await above.lost.wait()
    assert above.received == sent


@pytest.mark.parametrize(
    ("said", "error"), [(b"", ConnectionResetError), (b"HTTP/1.1 400 Bad\r\n\r\n", ssl.SSLError)]
)
async def test_a_server_without_tls(said: bytes, error: type[OSError]) -> None:
    """2.5: the protocol above hears nothing of a connection whose handshake has failed."""

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65_536)
        writer.write(said)

    async with dialled(refuse, None) as (client, above):
        assert isinstance(await client.outcome, error)
    assert not above.made
    assert not above.received


async def test_a_certificate_for_another_name(context: ssl.SSLContext) -> None:
    """2.5: the name counts that was asked for, not the address that was dialled."""

    async def nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        raise AssertionError("the handshake has succeeded")

    async with dialled(nothing, context, "other.test") as (client, above):
        assert isinstance(await client.outcome, ssl.SSLCertVerificationError)
    assert not above.made
