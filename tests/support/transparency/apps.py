"""Ordinary apps on three common kinds of server. They note the requests that they receive."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import TCPServer
from typing import Annotated, Any
from wsgiref.simple_server import WSGIRequestHandler, make_server

import uvicorn
from fastapi import Depends, FastAPI, Request, Response
from fastapi.responses import HTMLResponse, StreamingResponse
from fastapi.security import HTTPBasic, HTTPBasicCredentials
from starlette.requests import ClientDisconnect

from tests.support.processes.servers import WAIT_TIMEOUT, free_port

READY_PATH = "/ready"
"""Requests for this path are not noted."""
PAGE = "<p>Hello, world</p>\n" * 300
APP_PASSWORD = "the app's own password"


@dataclass(slots=True)
class Received:
    """A request as an app saw it. `ending` is empty while the app is reading."""

    method: str
    target: str
    headers: list[tuple[str, str]]
    body: bytearray = field(default_factory=bytearray)
    ending: str = ""


class Journal:
    """What the apps have received, and the messages that a test has for them to send."""

    def __init__(self) -> None:
        self.requests: list[Received] = []
        self.messages = threading.Semaphore(0)

    def begin(self, method: str, target: str, headers: Iterable[tuple[str, str]]) -> Received:
        received = Received(method, target, [(name.lower(), value) for name, value in headers])
        if target not in (READY_PATH, "/favicon.ico"):
            self.requests.append(received)
        return received

    async def next_message(self) -> None:
        assert await asyncio.to_thread(self.messages.acquire, timeout=WAIT_TIMEOUT)


def _shop(journal: Journal) -> FastAPI:
    async def note(request: Request) -> Received:
        target = request.url.path + (f"?{request.url.query}" if request.url.query else "")
        received = journal.begin(request.method, target, request.headers.items())
        try:
            async for part in request.stream():
                received.body += part
        except ClientDisconnect:
            received.ending = "broken off"
        else:
            received.ending = "complete"
        return received

    app = FastAPI(dependencies=[Depends(note)])

    @app.get(READY_PATH)
    @app.api_route("/files/{name}", methods=["PUT", "PATCH"])
    async def store(received: Annotated[Received, Depends(note)]) -> int:
        return len(received.body)

    @app.get("/poll")
    async def poll() -> str:
        await journal.next_message()
        return "news"

    @app.post("/chat")
    async def chat() -> Response:
        async def events() -> AsyncIterator[str]:
            for number in range(3):
                yield f"data: {number}\n\n"
                await journal.next_message()

        return StreamingResponse(events(), media_type="text/event-stream")

    @app.get("/page")
    async def page(request: Request) -> Response:
        """Answer as Express does with its `cors` middleware."""
        headers = {"ETag": 'W/"1"', "Vary": "Origin", "Cache-Control": "public, max-age=1"}
        if request.headers.get("if-none-match") == headers["ETag"]:
            return Response(status_code=304, headers=headers)
        return HTMLResponse(PAGE, headers=headers)

    @app.get("/login")
    async def login(provider: str) -> Response:
        back = "encodeURIComponent(location.origin + '/callback')"
        response = HTMLResponse(
            f"<script>location = 'http://{provider}/authorize?to=' + {back}</script>"
        )
        response.set_cookie("state", "1", secure=True, httponly=True, samesite="none")
        response.set_cookie("cart", "1", secure=True, httponly=True, samesite="lax")
        return response

    @app.get("/authorize")
    async def authorize(to: str) -> Response:
        """Act as an identity provider with `response_mode=form_post` and Keycloak's headers."""
        form = f"<form method=post action='{to}'><input name=code value=7></form>"
        script = "<script>document.forms[0].submit()</script>"
        return HTMLResponse(form + script, headers={"Referrer-Policy": "no-referrer"})

    @app.post("/callback")
    async def callback(request: Request) -> Response:
        return HTMLResponse("Signed in" if "state" in request.cookies else "Unknown login")

    @app.get("/dav/me")
    @app.get("/me")
    async def me(credentials: Annotated[HTTPBasicCredentials, Depends(HTTPBasic())]) -> Response:
        is_right = credentials.password == APP_PASSWORD
        return Response(credentials.username, 200 if is_right else 403)

    return app


@contextlib.contextmanager
def asgi_app(journal: Journal) -> Iterator[int]:
    """Run a FastAPI app under uvicorn, and yield its port."""
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        config = uvicorn.Config(_shop(journal), log_config=None, timeout_graceful_shutdown=1)
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            server.should_exit = True
            thread.join(WAIT_TIMEOUT)


def wsgi_app(journal: Journal) -> contextlib.AbstractContextManager[int]:
    """Run a WSGI app with one worker. Like Django, it reads only `Content-Length` bytes."""

    def app(environ: dict[str, Any], respond: Callable[..., object]) -> list[bytes]:
        names = (name for name in environ if name.startswith("HTTP_"))
        headers = [(name[5:].replace("_", "-"), environ[name]) for name in names]
        received = journal.begin(environ["REQUEST_METHOD"], environ["PATH_INFO"], headers)
        try:
            received.body += environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"] or 0))
        except ConnectionError:
            received.ending = "broken off"
            raise
        received.ending = "complete"
        respond("200 OK", [("Content-Type", "text/plain")])
        return [b"stored %d" % len(received.body)]

    class Handler(WSGIRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

    return _serving(make_server("127.0.0.1", free_port(), app, handler_class=Handler))


def early_app(journal: Journal) -> contextlib.AbstractContextManager[int]:
    """Run an app that answers a POST with the status in its path, before it reads the body."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            self._answer(200)

        def do_POST(self) -> None:
            received = journal.begin(self.command, self.path, self.headers.items())
            status = int(self.path[1:])
            self._answer(status)
            if status < 300:
                with contextlib.suppress(ConnectionError):
                    for part in self._body():
                        received.body += part
            received.ending = "answered"

        def _body(self) -> Iterator[bytes]:
            if "Content-Length" in self.headers:
                yield self.rfile.read(int(self.headers["Content-Length"]))
                return
            while size := int(self.rfile.readline() or b"0", 16):
                yield self.rfile.read(size)
                self.rfile.readline()
            self.rfile.readline()

        def _answer(self, status: int) -> None:
            self.send_response(status)
            self.send_header("Content-Length", "0")
            if status >= 300:
                self.send_header("Connection", "close")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    return _serving(ThreadingHTTPServer(("127.0.0.1", free_port()), Handler))


@contextlib.contextmanager
def _serving(server: TCPServer) -> Iterator[int]:
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.socket.getsockname()[1]
        finally:
            server.shutdown()
