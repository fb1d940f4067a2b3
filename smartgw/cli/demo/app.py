"""The demo app: an ordinary aiohttp server."""

import asyncio
import contextlib
import hashlib
import json
import os
import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path

from aiohttp import WSMsgType, http_parser, web, web_protocol

from smartgw.cli.demo import model
from smartgw.cli.demo.page import CONTENT_SECURITY_POLICY, page
from smartgw_hosts.protocol.strict_json import parse_object

CHUNK = bytes(range(256)) * 256
MAX_BYTES = 1 << 30
MAX_SLOW_MS = 600_000
MAX_MESSAGE_BYTES = 16 << 20
MAX_BODY_BYTES = 32 << 20
WORD_SECONDS = 0.02
# Longer than a gateway's idle timeout, so that the gateway closes idle connections first.
KEEPALIVE = 90.0
# At least the gateway's limit, so that the app accepts every request that the gateway does.
MAX_HEADER_BYTES = 64 << 10


class SharedCounter:
    """A lock-free counter shared by a cluster's hosts, so a suspended host cannot block it.

    The count is the length of a file. Appending is atomic, and the resulting offset is the new
    count.
    """

    def __init__(self, folder: Path, cluster: str) -> None:
        self._folder = folder
        self._cluster = cluster

    def _path(self, app_id: str) -> Path:
        name = hashlib.sha256(app_id.encode()).hexdigest()[:16]
        return self._folder / f"{self._cluster}-{name}.count"

    def add(self, app_id: str) -> int:
        """Increment the count and return it."""
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        fd = os.open(self._path(app_id), flags, 0o600)
        try:
            os.write(fd, b"+")
            return os.lseek(fd, 0, os.SEEK_CUR)
        finally:
            os.close(fd)

    def read(self, app_id: str) -> int:
        try:
            return self._path(app_id).stat().st_size
        except FileNotFoundError:
            return 0


class DemoApp:
    """The request handlers. `application()` adds them to an app."""

    def __init__(
        self,
        cluster: str,
        host_id: str,
        version: str,
        apps: tuple[str, ...],
        counter: SharedCounter,
    ) -> None:
        self._cluster = cluster
        self._version = version
        self._host_id = host_id
        self._apps = apps
        self._counter = counter

    def application(self) -> web.Application:
        application = web.Application(client_max_size=MAX_BODY_BYTES)
        router = application.router
        router.add_get("/", self.index)
        router.add_route("*", "/echo", self.echo)
        router.add_get("/sse", self.sse, allow_head=False)
        router.add_get("/ws", self.ws, allow_head=False)
        router.add_route("*", "/slow", self.slow)
        router.add_route("*", r"/status/{code:\d{3}}", self.status)
        router.add_get(r"/bytes/{size:\d{1,10}}", self.bytes)
        router.add_get("/counter", self.count)
        router.add_post("/counter", self.add)
        router.add_get("/v1/models", self.models)
        router.add_post("/v1/{operation:.+}", self.call)
        return application

    def _app_id(self, request: web.Request) -> str:
        label = request.host.partition(".")[0].lower()
        return label if label in self._apps else self._apps[0]

    async def index(self, request: web.Request) -> web.Response:
        app_id = self._app_id(request)
        details = (
            ("App", app_id),
            ("Cluster", self._cluster),
            ("Host", self._host_id),
            ("Your address", request.headers.get("X-Forwarded-For", "unknown")),
        )
        return web.Response(
            text=page(app_id, details, self._counter.read(app_id)),
            content_type="text/html",
            headers={
                "Content-Security-Policy": CONTENT_SECURITY_POLICY,
                "Cache-Control": "no-store",
                "Referrer-Policy": "no-referrer",
            },
        )

    async def echo(self, request: web.Request) -> web.Response:
        digest = hashlib.sha256()
        length = 0
        async for chunk in request.content.iter_any():
            digest.update(chunk)
            length += len(chunk)
        return _json(
            {
                "method": request.method,
                "target": request.raw_path,
                "headers": [
                    [name.decode("latin-1"), value.decode("latin-1")]
                    for name, value in request.raw_headers
                ],
                "body_length": length,
                "body_sha256": digest.hexdigest(),
                "app_id": self._app_id(request),
                "cluster": self._cluster,
                "host_id": self._host_id,
                "version": self._version,
            }
        )

    async def sse(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(
            headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"}
        )
        await response.prepare(request)
        number = 0
        # A client disconnect ends the stream and is not an error.
        with contextlib.suppress(ConnectionError):
            while True:
                number += 1
                tick = {"time": time.strftime("%H:%M:%S"), "host_id": self._host_id}
                await response.write(f"id: {number}\ndata: {json.dumps(tick)}\n\n".encode())
                await asyncio.sleep(1.0)
        return response

    async def ws(self, request: web.Request) -> web.WebSocketResponse:
        socket_ = web.WebSocketResponse(max_msg_size=MAX_MESSAGE_BYTES)
        await socket_.prepare(request)
        with contextlib.suppress(ConnectionError):
            async for message in socket_:
                if message.type is WSMsgType.TEXT:
                    await socket_.send_str(message.data)
                elif message.type is WSMsgType.BINARY:
                    await socket_.send_bytes(message.data)
        return socket_

    async def slow(self, request: web.Request) -> web.Response:
        text = request.query.get("ms", "1000")
        if not (text.isascii() and text.isdigit() and int(text[:9]) <= MAX_SLOW_MS):
            return _json({"error": f"ms must be a number up to {MAX_SLOW_MS}"}, 400)
        await asyncio.sleep(int(text[:9]) / 1000)
        return _json({"slept_ms": int(text[:9])})

    async def status(self, request: web.Request) -> web.Response:
        code = int(request.match_info["code"])
        if not 200 <= code <= 599:
            return _json({"error": "the status code must be from 200 to 599"}, 400)
        if code in (204, 205, 304):
            return web.Response(status=code)
        return _json({"status": code}, code)

    async def bytes(self, request: web.Request) -> web.StreamResponse:
        remaining = int(request.match_info["size"])
        if remaining > MAX_BYTES:
            return _json({"error": f"the size must be at most {MAX_BYTES} bytes"}, 400)
        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
        response.content_length = remaining
        await response.prepare(request)
        if request.method == "HEAD":
            return response
        with contextlib.suppress(ConnectionError):
            while remaining > 0:
                await response.write(CHUNK[:remaining])
                remaining -= len(CHUNK)
        return response

    async def count(self, request: web.Request) -> web.Response:
        return _json({"count": self._counter.read(self._app_id(request))})

    async def add(self, request: web.Request) -> web.Response:
        return _json({"count": self._counter.add(self._app_id(request))})

    async def models(self, request: web.Request) -> web.Response:
        return _json(model.MODELS)

    async def call(self, request: web.Request) -> web.StreamResponse:
        try:
            call = parse_object(await request.read())
        except ValueError as error:
            return _json({"error": {"message": str(error), "type": "invalid_request_error"}}, 400)
        reply = model.respond(request.match_info["operation"], call)
        headers = {"Content-Type": reply.media_type, "Cache-Control": "no-store"}
        response = web.StreamResponse(status=reply.status, headers=headers)
        if len(reply.parts) == 1:
            response.content_length = len(reply.parts[0])
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):
            for part in reply.parts:
                await response.write(part)
                # Pause so that each word arrives as a separate event, as with a real model.
                await asyncio.sleep(WORD_SECONDS if len(reply.parts) > 1 else 0)
        return response


def _json(value: object, status: int = 200) -> web.Response:
    return web.Response(
        status=status,
        text=json.dumps(value) + "\n",
        content_type="application/json",
        headers={"Cache-Control": "no-store"},
    )


@contextlib.asynccontextmanager
async def serve(application: web.Application, listener: socket.socket) -> AsyncIterator[None]:
    """Serve an app on a listening socket until the block exits."""
    # aiohttp's C parser rejects request targets with raw UTF-8, which a gateway allows.
    web_protocol.HttpRequestParser = http_parser.HttpRequestParserPy  # type: ignore[attr-defined]
    runner = web.AppRunner(
        application,
        access_log=None,
        handler_cancellation=True,
        shutdown_timeout=0.2,
        keepalive_timeout=KEEPALIVE,
        auto_decompress=False,  # /echo reports the bytes as received
        max_line_size=MAX_HEADER_BYTES,
        max_field_size=MAX_HEADER_BYTES,
        max_headers=1000,
    )
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        yield
    finally:
        await runner.cleanup()
