"""Runs the Autobahn WebSocket cases with kosoku, directly and through a gateway."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Sequence

import kosoku
import pytest
from aiohttp import WSMsgType, web
from pytest_aiohttp import AiohttpServer

from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar

PARALLEL = 4


async def _echo(request: web.Request) -> web.WebSocketResponse:
    answer = web.WebSocketResponse(max_msg_size=0)
    await answer.prepare(request)
    async for message in answer:
        if message.type is WSMsgType.TEXT:
            await answer.send_str(message.data)
        elif message.type is WSMsgType.BINARY:
            await answer.send_bytes(message.data)
    return answer


@pytest.fixture
async def echo_port(aiohttp_server: AiohttpServer) -> int:
    """Run an echo server on loopback and return its port."""
    application = web.Application()
    application.router.add_get("/", _echo)
    server = await aiohttp_server(application, access_log=None, shutdown_timeout=1.0)
    assert server.port is not None
    return server.port


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 18):
            writer.write(data)
            await writer.drain()
        writer.write_eof()


@contextlib.asynccontextmanager
async def host_rewriting_relay(target: tuple[str, int], hostname: str) -> AsyncIterator[int]:
    """Run a relay that rewrites the Host header, because kosoku needs a resolvable name."""

    relays: set[asyncio.Task[None]] = set()
    writers: list[asyncio.StreamWriter] = []

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        relays.add(task)
        writers.append(writer)
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            upstream_reader, upstream_writer = await asyncio.open_connection(*target)
            writers.append(upstream_writer)
            head = await reader.readuntil(b"\r\n\r\n")
            upstream_writer.write(
                re.sub(rb"(?im)^host:.*\r$", b"Host: " + hostname.encode() + b"\r", head)
            )
            await asyncio.gather(_pump(reader, upstream_writer), _pump(upstream_reader, writer))
            upstream_writer.close()
        writer.close()

    relay_server = await asyncio.start_server(relay, "127.0.0.1", 0)
    try:
        yield int(relay_server.sockets[0].getsockname()[1])
    finally:
        relay_server.close()
        for writer in writers:
            writer.transport.abort()
        await asyncio.gather(*relays)


async def failures(
    port: int, cases: Sequence[str], excluded: Sequence[str]
) -> tuple[int, set[str]]:
    """Return the number of cases run against a port and the IDs of the failed cases."""
    try:
        results = await kosoku.run_fuzzingclient(
            f"ws://127.0.0.1:{port}/", list(cases), list(excluded), PARALLEL
        )
    except kosoku.FailureError as error:
        results = error.results
    return len(results), {result.case_id for result in results if not result.passed}


# kosoku never closes the data files of its compression cases.
@pytest.mark.filterwarnings("ignore:unclosed file.*kosoku:ResourceWarning")
@pytest.mark.parametrize(
    ("cases", "excluded"),
    [
        pytest.param(["*"], ["6.*", "9.*", "12.*", "13.*"], id="framing"),
        pytest.param(
            ["6.*", "9.*", "12.1.*", "13.1.*"],
            [],
            id="payloads",
            marks=[pytest.mark.slow, pytest.mark.timeout(1200)],
        ),
    ],
)
async def test_autobahn_cases(
    gateway: Gateway, cluster: Cluster, echo_port: int, cases: list[str], excluded: list[str]
) -> None:
    """Every case that passes against the echo server also passes through the gateway.

    `framing` includes pings, fragmentation and closing. `payloads` has UTF-8, size and compression.
    """
    app = cluster.new_app("echo")
    async with (
        Sidecar(cluster, cluster.new_host_id(), [app], echo_port),
        host_rewriting_relay(gateway.public, f"{app}.{BASE_DOMAIN}") as relay_port,
    ):
        direct_count, direct_failures = await failures(echo_port, cases, excluded)
        proxied_count, proxied_failures = await failures(relay_port, cases, excluded)
    assert proxied_count == direct_count > 90
    assert proxied_failures <= direct_failures
