"""Serves a gateway API on a real port."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from smartgw.control.api.server import serve_on
from smartgw.settings.sections.timeouts import TimeoutsConfig
from tests.support.processes.servers import free_port


@asynccontextmanager
async def serving(
    application: web.Application, timeouts: TimeoutsConfig | None = None, max_connections: int = 100
) -> AsyncIterator[str]:
    """Serve the application on loopback and yield its `host:port`."""
    with socket.create_server(("127.0.0.1", free_port())) as sock:
        runner = await serve_on(application, sock, timeouts or TimeoutsConfig(), max_connections)
        try:
            yield f"127.0.0.1:{sock.getsockname()[1]}"
        finally:
            await runner.cleanup()
