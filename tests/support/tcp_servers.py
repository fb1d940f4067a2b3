"""Starts and stops TCP servers in a test's event loop without leaking connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Any]


async def stop_listening(server: asyncio.Server) -> None:
    """Close a server after its accepted sockets have become connections.

    Calling `Server.close` between an accept and its handler task leaks a transport, which is then
    garbage collected with a warning during a later test.
    """
    loop = asyncio.get_running_loop()
    for sock in server.sockets:
        loop.remove_reader(sock.fileno())
    await asyncio.sleep(0)
    server.close()


@asynccontextmanager
async def listening(serve: Serve) -> AsyncIterator[int]:
    """Run a server on loopback during the block, and yield its port."""
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        await stop_listening(server)
        await server.wait_closed()
