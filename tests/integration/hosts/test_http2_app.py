"""Connections to an app that speaks HTTP/2 (smartgw_hosts/tunnel/http2_app)."""

import asyncio
import contextlib

import pytest

from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tunnel import http2_app
from smartgw_hosts.tunnel.windows import WindowBudget
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.services.tcp_servers import listening


async def test_a_hung_app_leaks_no_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Every failed attempt to reach the app closes its connection."""
    monkeypatch.setattr(http2_app, "CONNECT_TIMEOUT", 0.01)
    ended = asyncio.Event()

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionResetError):
            await reader.read()
        ended.set()
        writer.close()

    async with listening(hang) as port, asyncio.timeout(WAIT_TIMEOUT):
        pool = AppPool("127.0.0.1", port, http2=True)
        apps = http2_app.Http2AppPool(pool, FlushQueue(asyncio.get_running_loop()), WindowBudget())
        with pytest.raises(TimeoutError):
            await apps.connect()
        await ended.wait()
