"""The app on every host. It records each request in a ledger before it responds."""

import argparse
import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from aiohttp import web

from tests.chaos.topology import BALANCED_APP, CALL_TOKENS, STREAM_EVENTS, WRITE_SECONDS
from tests.support.workload.app import add_routes

LEDGER = "ledger"
HALF_BROKEN = "half-broken"
"""While this file exists, the host fails the requests of `BALANCED_APP`."""
_SHUTDOWN_SECONDS = 2
"""With the SDK, the app's own server decides how long open streams delay a restart."""


def create_app(name: str) -> web.Application:
    async def handle(request: web.Request) -> web.StreamResponse:
        request_id = request.headers.get("X-Chaos-Id")
        if request_id is None:
            return web.Response(text="ok")
        with suppress(ConnectionError):
            await request.read()
            _record(f"{request_id} {name} {time.monotonic()}\n")
            return await _respond(request, request_id)
        return web.Response(status=499)

    app = web.Application()
    add_routes(app)
    app.router.add_route("*", "/{path:.*}", handle)
    return app


def _record(line: str) -> None:
    with Path("/var/lib", LEDGER).open("a") as ledger:
        ledger.write(line)


def _is_half_broken() -> bool:
    return Path("/var/lib", HALF_BROKEN).exists()


async def _fail(request: web.Request, request_id: str) -> web.StreamResponse:
    """Respond to half of the requests with 500, and cut the other responses short."""
    if int(request_id) % 2:
        return web.Response(status=500)
    response = web.StreamResponse()
    await response.prepare(request)
    await response.write(b"cut")
    await asyncio.sleep(0.05)
    if request.transport is not None:
        request.transport.abort()
    return response


async def _respond(request: web.Request, request_id: str) -> web.StreamResponse:
    if request.host.startswith(f"{BALANCED_APP}.") and _is_half_broken():
        return await _fail(request, request_id)
    if request.path in ("/stream", "/feed"):
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        is_endless = request.path == "/feed"
        for number in count() if is_endless else range(STREAM_EVENTS):
            await response.write(f"data: {request_id} {number}\n\n".encode())
            await asyncio.sleep(2 if is_endless else 0.5)
        return response
    if request.path == "/v1/chat/completions":
        usage = {"prompt_tokens": 10, "completion_tokens": CALL_TOKENS - 10}
        return web.json_response({"id": request_id, "choices": [], "usage": usage})
    if request.path == "/write":
        await asyncio.sleep(WRITE_SECONDS)
    elif request.path == "/drop" and request.transport is not None:
        request.transport.abort()
    return web.Response(text=request_id)


def _join_with_sdk(app: web.Application, token: str, address: str) -> None:
    from smartgw_hosts.agent import HostAgent
    from smartgw_hosts.middleware import aiohttp_middleware

    agent = HostAgent.join(token, address=address)

    async def run_agent(_: web.Application) -> AsyncIterator[None]:
        async with agent:
            yield

    app.middlewares.append(aiohttp_middleware(agent))
    app.cleanup_ctx.append(run_agent)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("address")
    parser.add_argument("port", type=int)
    parser.add_argument("--join", metavar="TOKEN", help="join with the SDK")
    options = parser.parse_args()
    app = create_app(options.name)
    if options.join:
        _join_with_sdk(app, options.join, f"http://{options.address}:{options.port}")
    web.run_app(
        app,
        host=options.address,
        port=options.port,
        access_log=None,
        shutdown_timeout=_SHUTDOWN_SECONDS,
    )


if __name__ == "__main__":
    main()
