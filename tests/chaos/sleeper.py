"""The backend of the sleeping app, which starts and stops the app's host when a webhook says so."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from aiohttp import web

from tests.chaos.topology import SLEEPER_PORT

WAKES = "wakes"
"""This file has a line for each start of the host."""


def create_backend(join_token: str) -> web.Application:
    events = asyncio.Queue[str]()

    async def receive(request: web.Request) -> web.Response:
        events.put_nowait((await request.json())["type"])
        return web.Response(status=204)

    async def follow_events() -> None:
        host = None
        while True:
            event = await events.get()
            is_running = host is not None and host.returncode is None
            if event == "app.wanted" and not is_running:
                _count_wake()
                command = ("smartgw", "host", "http://127.0.0.1:3000", "--join", join_token)
                host = await asyncio.create_subprocess_exec(*command)
            elif event == "app.idle" and host is not None and is_running:
                host.terminate()
                await host.wait()

    async def run(_: web.Application) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:
            following = tasks.create_task(follow_events())
            yield
            following.cancel()

    backend = web.Application()
    backend.router.add_post("/", receive)
    backend.cleanup_ctx.append(run)
    return backend


def _count_wake() -> None:
    with Path("/var/lib", WAKES).open("a") as wakes:
        wakes.write("wake\n")


if __name__ == "__main__":
    web.run_app(create_backend(sys.argv[1]), port=SLEEPER_PORT, access_log=None)
