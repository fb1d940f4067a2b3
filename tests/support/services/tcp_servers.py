"""Starts and stops TCP servers in a test's event loop without leaking connections."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from smartgw_hosts.servers import stop_listening
from tests.support.processes.servers import free_port

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Any]


@asynccontextmanager
async def listening(serve: Serve) -> AsyncIterator[int]:
    """Run a server on loopback during the block, and yield its port."""
    server = await asyncio.start_server(serve, "127.0.0.1", free_port())
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        await stop_listening(server)
        await server.wait_closed()
