"""Tests for keep-alive API connections when the next generation takes over."""

import asyncio
import socket

import pytest
from aiohttp import web

from smartgw.control.api import server
from smartgw.settings.sections.timeouts import TimeoutsConfig
from tests.support.processes.servers import WAIT_TIMEOUT

REQUEST = b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n"


@pytest.mark.parametrize("sends_request", [True, False])
async def test_a_keep_alive_connection_closes_gracefully(
    monkeypatch: pytest.MonkeyPatch, sends_request: bool
) -> None:
    """One final request is served, and a connection that stays idle is closed."""
    monkeypatch.setattr(server, "_DRAIN_SECONDS", WAIT_TIMEOUT if sends_request else 0)
    with socket.create_server(("127.0.0.1", 0)) as sock:
        runner = await server.serve_on(web.Application(), sock, TimeoutsConfig(), 10)
        reader, writer = await asyncio.open_connection(*sock.getsockname())
        try:
            writer.write(REQUEST)
            assert b"Connection: close" not in await reader.readuntil(b"\r\n\r\n")
            async with asyncio.timeout(WAIT_TIMEOUT), asyncio.TaskGroup() as tasks:
                tasks.create_task(runner.drain())
                if sends_request:
                    writer.write(REQUEST)
                assert (b"Connection: close" in await reader.read()) is sends_request
        finally:
            writer.close()
            await runner.cleanup()
