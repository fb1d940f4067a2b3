"""An ordinary web app that is unaware of Smart Gateway.

Run it with `python -m tests.support.apps.plain_app PORT NAME`. It serves a page, a form, an upload
endpoint and a WebSocket.
"""

import asyncio
import hashlib
import json
import sys
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Self

from aiohttp import ClientSession, ClientTimeout, web

from tests.support.demo.running_demo import is_open
from tests.support.gateways.gateway import wait_until
from tests.support.processes.programs import Program
from tests.support.processes.servers import free_port

UPLOAD_CHUNK = bytes(range(256)) * 1024
UPLOAD_BYTES = 3 * len(UPLOAD_CHUNK)


async def _hello(request: web.Request) -> web.Response:
    return web.Response(text=f"{request.app['name']}: {request.method}")


async def _upload(request: web.Request) -> web.Response:
    digest = hashlib.sha256()
    async for chunk in request.content.iter_any():
        digest.update(chunk)
    return web.json_response({"sha256": digest.hexdigest()})


async def _echo(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse()
    await socket.prepare(request)
    async for message in socket:
        await socket.send_str(f"{request.app['name']}: {message.data}")
    return socket


class PlainApp:
    """Runs the app in a separate process during a `with` block, on `port` or a free port."""

    def __init__(self, name: str, port: int | None = None) -> None:
        self.name = name
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"

    def __enter__(self) -> Self:
        self._process = Program(
            [sys.executable, "-m", "tests.support.apps.plain_app", str(self.port), self.name]
        )
        wait_until(lambda: is_open(f"127.0.0.1:{self.port}"), timeout=60)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._process.kill()
        self._process.communicate()


async def exercise_app(url: str, hostname: str, name: str) -> Mapping[str, Any]:
    """Exercise every endpoint of the app and return the results, with True for each success."""
    upload = hashlib.sha256(UPLOAD_CHUNK * 3).hexdigest()

    async def chunks() -> Any:
        for _ in range(3):
            yield UPLOAD_CHUNK
            await asyncio.sleep(0)

    headers = {"Host": hostname}
    async with ClientSession(headers=headers, timeout=ClientTimeout(30)) as session:
        results: dict[str, Any] = {}
        async with session.get(f"{url}/") as response:
            results["GET"] = (await response.text()) == f"{name}: GET" or response.status
            results["limit"] = response.headers.get("X-RateLimit-Limit")
        async with session.post(f"{url}/", data={"a": "b"}) as response:
            results["POST"] = (await response.text()) == f"{name}: POST" or response.status
        async with session.put(f"{url}/upload", data=chunks()) as response:
            page_text = await response.text()
            results["upload"] = response.status == 200 and json.loads(page_text)["sha256"] == upload
        async with session.ws_connect(f"{url}/ws") as socket:
            await socket.send_str("hello")
            results["WebSocket"] = (await socket.receive_str()) == f"{name}: hello"
    return results


EXPECTED_APP_RESULTS: Mapping[str, Any] = {
    "GET": True,
    "POST": True,
    "upload": True,
    "WebSocket": True,
    "limit": "6000",
}


def main() -> None:
    """Serve until killed."""
    app = web.Application()
    app["name"] = sys.argv[2]
    app.router.add_route("*", "/", _hello)
    app.router.add_put("/upload", _upload)
    app.router.add_get("/ws", _echo)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=None)


if __name__ == "__main__":
    main()
