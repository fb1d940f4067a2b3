"""The app on every host of the soak test, which is also its model server."""

import asyncio
import json
from collections.abc import Iterable
from contextlib import suppress

from aiohttp import web

from tests.support.workload.app import add_routes

PAGE = b"x" * 2000
LAST_EVENT = b"data: [DONE]\n\n"
_USAGE = {"choices": [], "usage": {"prompt_tokens": 10, "completion_tokens": 40}}


async def _page(request: web.Request) -> web.Response:
    return web.Response(body=PAGE)


async def _echo(request: web.Request) -> web.Response:
    return web.Response(body=await request.read())


async def _stream(request: web.Request) -> web.StreamResponse:
    # Three seconds, because a host that stops gives its requests only five.
    return await _send_events(request, range(6))


async def _complete(request: web.Request) -> web.StreamResponse:
    if not (await request.json())["stream"]:
        return web.json_response(_USAGE)
    token = {"choices": [{"index": 0, "delta": {"content": "word "}}]}
    return await _send_events(request, [token, token, token, _USAGE])


async def _send_events(request: web.Request, events: Iterable[object]) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    with suppress(ConnectionError):  # Some clients leave early.
        await response.prepare(request)
        for event in events:
            await response.write(f"data: {json.dumps(event)}\n\n".encode())
            await asyncio.sleep(0.5)
        await response.write(LAST_EVENT)
    return response


def main() -> None:
    app = web.Application(client_max_size=1 << 24)
    app.router.add_post("/echo", _echo)
    app.router.add_post("/v1/chat/completions", _complete)
    app.router.add_get("/stream", _stream)
    add_routes(app)
    app.router.add_get("/{path:.*}", _page)
    web.run_app(app, host="127.0.0.1", port=3000, access_log=None)


if __name__ == "__main__":
    main()
