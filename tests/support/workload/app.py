"""The routes that the workload needs from an app.

Call `add_routes` on an aiohttp app, or run `python -m tests.support.workload.app PORT [NAME]`. An
app in another framework implements these routes below `/workload`, each for GET and POST:

    /reply?seconds=S  Read the whole body, wait S seconds (default 0), and respond with 200.
    /events           Stream a server-sent event every 0.25 seconds until the client leaves.
    /download         Stream 64 MiB, no faster than the client reads.
    /websocket        Accept a WebSocket, and echo its text messages.
"""

import asyncio
import sys
from contextlib import suppress

from aiohttp import web

PREFIX = "/workload"
_EVENT_SECONDS = 0.25
_DOWNLOAD_CHUNK = bytes(64 * 1024)
_DOWNLOAD_CHUNKS = 1024


def add_routes(app: web.Application, name: str = "ok") -> None:
    """Add the routes to an app. `name` is the response body of `/reply`."""

    async def reply(request: web.Request) -> web.Response:
        try:
            while await request.content.readany():
                pass
        except ConnectionError:
            return web.Response(status=400)
        await asyncio.sleep(float(request.query.get("seconds", 0)))
        return web.Response(text=name)

    app.router.add_route("*", f"{PREFIX}/reply", reply)
    app.router.add_route("*", f"{PREFIX}/events", _events)
    app.router.add_route("*", f"{PREFIX}/download", _download)
    app.router.add_route("*", f"{PREFIX}/websocket", _websocket)


async def _events(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    with suppress(ConnectionError):
        await response.prepare(request)
        while True:
            await response.write(b"data: word\n\n")
            await asyncio.sleep(_EVENT_SECONDS)
    return response


async def _download(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    with suppress(ConnectionError):
        await response.prepare(request)
        for _ in range(_DOWNLOAD_CHUNKS):
            await response.write(_DOWNLOAD_CHUNK)
    return response


async def _websocket(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse()
    with suppress(ConnectionError):
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(str(message.data))
    return socket


def main(port: str, name: str = "ok") -> None:
    async def index(request: web.Request) -> web.Response:
        return web.Response(text=name)

    app = web.Application()
    add_routes(app, name)
    app.router.add_route("*", "/{path:.*}", index)
    web.run_app(app, host="127.0.0.1", port=int(port), access_log=None, shutdown_timeout=1)


if __name__ == "__main__":
    main(*sys.argv[1:])
