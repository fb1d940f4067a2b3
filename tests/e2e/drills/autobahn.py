"""Runs the Autobahn WebSocket cases with kosoku, directly and through a gateway.

`python -m tests.e2e.drills.autobahn [--cases GLOB ...] [--without GLOB ...]` fails if a case passes
against the echo server but fails through the gateway. The aiohttp echo server runs behind `smartgw
host --raw`. Frame validation is left to kosoku.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import re
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

import kosoku
from aiohttp import WSMsgType, web

from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar

APP = "echo"
PARALLEL = 4


@dataclass(frozen=True, slots=True)
class Comparison:
    """IDs of the cases that fail directly, and of those that fail only through the gateway."""

    cases: int
    direct_failures: tuple[str, ...]
    gateway_only: tuple[str, ...]

    def __str__(self) -> str:
        text = (
            f"{self.cases} cases, {len(self.direct_failures)} fail at the echo alone "
            f"{self.direct_failures}, "
        )
        return text + f"{len(self.gateway_only)} only through the gateway {self.gateway_only}"


async def _echo(request: web.Request) -> web.WebSocketResponse:
    answer = web.WebSocketResponse(max_msg_size=0)
    await answer.prepare(request)
    async for message in answer:
        if message.type is WSMsgType.TEXT:
            await answer.send_str(message.data)
        elif message.type is WSMsgType.BINARY:
            await answer.send_bytes(message.data)
    return answer


@contextlib.asynccontextmanager
async def echo() -> AsyncIterator[int]:
    """Run an echo server on loopback and yield its port."""
    application = web.Application()
    application.router.add_get("/", _echo)
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield int(runner.addresses[0][1])
    finally:
        await runner.cleanup()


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


async def compare(
    gateway: tuple[str, int],
    hostname: str,
    port: int,
    cases: Sequence[str],
    excluded: Sequence[str],
) -> Comparison:
    """Run the cases against the echo server at `port`, directly and through the gateway."""
    count, direct_failures = await failures(port, cases, excluded)
    async with host_rewriting_relay(gateway, hostname) as relayed:
        proxied_count, failed = await failures(relayed, cases, excluded)
    if proxied_count != count:
        raise RuntimeError(f"{count} cases alone, {proxied_count} through the gateway")
    return Comparison(
        count, tuple(sorted(direct_failures)), tuple(sorted(failed - direct_failures))
    )


async def run(cases: Sequence[str], excluded: Sequence[str]) -> Comparison:
    """Start NATS, a gateway, a sidecar and the echo server, then compare the results."""
    async with echo() as port:
        cluster = Cluster(enrolled=1)
        sidecar = Sidecar(cluster, "host-0", [APP], port)
        try:
            gateway = Gateway(cluster)
            cluster.gateways.append(gateway)
            await gateway.start_async()
            await sidecar.start_async()
            return await compare(gateway.public, f"{APP}.{BASE_DOMAIN}", port, cases, excluded)
        finally:
            sidecar.stop()
            cluster.stop()


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the comparison and return 1 if a case fails only through the gateway."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.e2e.drills.autobahn", description=__doc__
    )
    parser.add_argument("--cases", nargs="+", default=["*"], metavar="GLOB")
    parser.add_argument("--without", nargs="*", default=[], metavar="GLOB")
    options = parser.parse_args(arguments)
    comparison = asyncio.run(run(options.cases, options.without))
    print(comparison)
    return 1 if comparison.gateway_only else 0


if __name__ == "__main__":
    sys.exit(main())
