"""The app of `./run bench degraded`. Its health check passes, whatever its pages do.

One server stands in for all apps on its machine. `PUT /faults` sets the fault of each hostname.
`PUT /instance` restarts the `Instance` that serves a hostname's `/work`.
"""

import asyncio
import random
import socket
from contextlib import suppress

from aiohttp import web

PORT = 3000
HEALTH_PATH = "/healthz"
PAGE = b"x" * 8_000
_NORMAL_SECONDS = 0.05
_SECONDS = {"slow": 2.0, "hangs": 3_600.0}
_ERROR_SHARES = {"errors-all": 1.0, "errors-half": 0.5}
_COLD_FACTOR = 16


class Instance:
    """An app with a few threads, whose first `cold_requests` take longer."""

    def __init__(self, threads: int, cold_requests: int) -> None:
        self._threads = asyncio.Semaphore(threads)
        self._cold_requests = cold_requests

    async def work(self, seconds: float) -> None:
        async with self._threads:
            self._cold_requests -= 1
            await asyncio.sleep(seconds * (_COLD_FACTOR if self._cold_requests >= 0 else 1))


def create_app() -> web.Application:
    faults: dict[str, str] = {}
    instances: dict[str, Instance] = {}

    async def restart_instance(request: web.Request) -> web.Response:
        settings = await request.json()
        instances[settings["hostname"]] = Instance(settings["threads"], settings["cold_requests"])
        return web.Response()

    async def serve_work(request: web.Request) -> web.Response:
        # A thread does not notice that its visitor has left.
        await asyncio.shield(instances[request.host].work(float(request.query["seconds"])))
        return web.Response(body=PAGE)

    async def set_faults(request: web.Request) -> web.Response:
        faults.update(await request.json())
        return web.Response()

    async def check_health(_: web.Request) -> web.Response:
        return web.Response(text="ok")

    async def serve_page(request: web.Request) -> web.StreamResponse:
        fault = faults.get(request.host, "none")
        if random.random() < _ERROR_SHARES.get(fault, 0):
            return web.Response(status=500)
        if fault == "not-found":
            return web.Response(status=404)
        if fault == "truncates":
            return await _truncate(request)
        await asyncio.sleep(_SECONDS.get(fault, _NORMAL_SECONDS))
        return web.Response(body=PAGE, headers={"X-Machine": socket.gethostname()})

    app = web.Application()
    app.router.add_put("/faults", set_faults)
    app.router.add_put("/instance", restart_instance)
    app.router.add_get("/work", serve_work)
    app.router.add_get(HEALTH_PATH, check_health)
    app.router.add_route("*", "/page", serve_page)
    return app


async def _truncate(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Length": str(len(PAGE))})
    with suppress(ConnectionError):
        await response.prepare(request)
        await response.write(PAGE[:500])
    await asyncio.sleep(0.01)
    if request.transport is not None:
        request.transport.abort()
    return response


if __name__ == "__main__":
    web.run_app(create_app(), port=PORT, access_log=None, handler_cancellation=True)
