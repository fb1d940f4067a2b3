"""Tests for the ASGI and aiohttp middleware, driven as a real server would drive it."""

import asyncio
import subprocess
import sys
from collections.abc import MutableMapping
from typing import Any

import pytest
from aiohttp import web
from pytest_aiohttp import AiohttpServer

from smartgw_hosts import middleware
from smartgw_hosts.middleware import SmartgwASGI, aiohttp_middleware
from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.challenge import PATH
from tests.support.hosts.challenges import challenge_body, is_valid_proof, new_challenge, responder

Event = MutableMapping[str, Any]
HEADERS = [(b"host", b"127.0.0.1:9000"), (b"content-type", b"application/json")]


class AsgiServer:
    """A minimal ASGI server that sends the events of one request and collects the response."""

    def __init__(self) -> None:
        self.scopes: list[Event] = []
        self.sent: list[Event] = []

    async def app(self, scope: Event, receive: Any, send: Any) -> None:
        self.scopes.append(scope)
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 418, "headers": []})
            await send({"type": "http.response.body", "body": b"app"})

    async def request(
        self, body: list[bytes | None], hang: bool = False, **scope: Any
    ) -> tuple[int, bytes]:
        """Send `body` in chunks and return the status and body. None simulates a disconnect."""
        pieces = list(body)

        async def receive() -> Event:
            if not pieces:
                await asyncio.sleep(3600)
            piece = pieces.pop(0)
            if piece is None:
                return {"type": "http.disconnect"}
            return {"type": "http.request", "body": piece, "more_body": bool(pieces) or hang}

        async def send(event: Event) -> None:
            self.sent.append(event)

        full_scope = {
            "type": "http",
            "method": "POST",
            "path": PATH.decode(),
            "raw_path": PATH,
            "query_string": b"",
            "headers": HEADERS,
        } | scope
        await SmartgwASGI(self.app, responder())(full_scope, receive, send)
        if not self.sent:
            return 0, b""
        return self.sent[0]["status"], b"".join(event["body"] for event in self.sent[1:])


async def test_asgi_signs() -> None:
    """A challenge is answered on the app's own port, and the app never sees it."""
    host_challenge = new_challenge()
    body = challenge_body(host_challenge)
    server = AsgiServer()
    status, answer = await server.request([body[:10], body[10:50], body[50:]])
    assert is_valid_proof(host_challenge, status, answer)
    assert server.scopes == []
    fields = dict(server.sent[0]["headers"])
    assert fields[b"content-length"] == b"%d" % len(answer)


@pytest.mark.parametrize(
    "scope",
    [
        {"raw_path": b"/.well-known/smartgw/%63hallenge"},
        {"raw_path": b"/.well-known//smartgw/challenge"},
        {"raw_path": b"/.well-known/smartgw/challenge/"},
        {"raw_path": b"/x/../.well-known/smartgw/challenge"},
        {"raw_path": None, "path": "/.well-known/smartgw/challenge/"},
        {"raw_path": None, "path": "/.well-known/smartgw/challeng\udce9"},
        {"type": "websocket"},
        {"type": "lifespan"},
    ],
)
async def test_asgi_leaves_the_rest_to_the_app(scope: Event) -> None:
    """Other spellings of the path, WebSockets and lifespan events pass through unchanged."""
    server = AsgiServer()
    await server.request([b""], **scope)
    assert len(server.scopes) == 1
    assert server.scopes[0]["type"] == scope.get("type", "http")


@pytest.mark.parametrize(
    ("scope", "expected"),
    [
        ({"method": "GET"}, 405),
        ({"query_string": b"x=1"}, 400),
        ({"headers": [*HEADERS, (b"via", b"1.1 c1")]}, 403),
        ({"headers": [*HEADERS, (b"forwarded", b"for=1.2.3.4")]}, 403),
    ],
)
async def test_asgi_signs_only_challenges(scope: Event, expected: int) -> None:
    """Only a POST of exactly that raw target without Via or Forwarded is signed."""
    server = AsgiServer()
    status, answer = await server.request([challenge_body(new_challenge())], **scope)
    assert status == expected
    assert b"signature" not in answer
    assert server.scopes == []


async def test_asgi_without_a_raw_path() -> None:
    """If the server provides no raw path, the decoded path must match exactly."""
    host_challenge = new_challenge()
    status, answer = await AsgiServer().request([challenge_body(host_challenge)], raw_path=None)
    assert is_valid_proof(host_challenge, status, answer)


async def test_asgi_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """An oversized body, a slow body or a disconnect blocks nothing."""
    monkeypatch.setattr(middleware, "BODY_TIMEOUT", 0.05)
    assert (await AsgiServer().request([b"x" * 4000] * 1000))[0] == 400
    assert (await AsgiServer().request([b"x" * 10_000_000]))[0] == 400
    assert (await AsgiServer().request([b"{"], hang=True))[0] == 408
    assert await AsgiServer().request([b"{", None]) == (0, b"")


@pytest.fixture
async def port(aiohttp_server: AiohttpServer) -> int:
    async def hello(request: web.Request) -> web.Response:
        return web.Response(text="app")

    app = web.Application(middlewares=[aiohttp_middleware(responder())])
    app.router.add_get("/", hello)
    server = await aiohttp_server(app)
    assert server.port is not None
    return server.port


async def exchange(port: int, *parts: bytes, end: bool = False) -> tuple[int, bytes]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        for part in parts:
            writer.write(part)
            await writer.drain()
        if end:
            writer.write_eof()
        head = await reader.readuntil(b"\r\n\r\n")
        length = next(
            int(line.partition(b":")[2])
            for line in head.lower().split(b"\r\n")
            if line.startswith(b"content-length")
        )
        return int(head.split()[1]), await reader.readexactly(length)
    finally:
        writer.close()


async def test_aiohttp_signs(port: int) -> None:
    """Challenges need no route, and all other requests reach the app."""
    host_challenge = new_challenge()
    status, answer = await exchange(port, challenge.request(host_challenge))
    assert is_valid_proof(host_challenge, status, answer)
    assert await exchange(port, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n") == (200, b"app")


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (b"smartgw/challenge HTTP", b"smartgw/%63hallenge HTTP", 404),
        (b"smartgw/challenge HTTP", b"smartgw/challenge? HTTP", 404),
        (b"smartgw/challenge HTTP", b"smartgw/./challenge HTTP", 404),
        (b"POST /", b"POST http://127.0.0.1:9000/", 404),
        (b"POST", b"PUT", 405),
        (b"Accept:", b"Via: 1.1 c1\r\nAccept:", 403),
        (b"Accept:", b"Forwarded: for=1.2.3.4\r\nAccept:", 403),
        (b'"c1"', b'"c2"', 403),
    ],
)
async def test_aiohttp_does_not_sign(port: int, old: bytes, new: bytes, expected: int) -> None:
    """Only a well-formed challenge for this host is signed."""
    request = challenge.request(new_challenge())
    assert old in request
    status, answer = await exchange(port, request.replace(old, new, 1))
    assert status == expected
    assert b"signature" not in answer


async def test_aiohttp_is_bounded(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """An oversized body is not read to the end, and a slow body times out."""
    monkeypatch.setattr(middleware, "BODY_TIMEOUT", 0.05)
    head = b"POST " + PATH + b" HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
    assert (await exchange(port, head % 1_000_000, b"x" * 20_000))[0] == 400
    assert (await exchange(port, head % 100, b"{"))[0] == 408


def test_aiohttp_is_imported_lazily() -> None:
    """The SDK for backends needs no aiohttp until an aiohttp app asks for its middleware."""
    code = (
        "import sys; sys.modules['aiohttp'] = None; import smartgw_hosts.middleware,"
        "smartgw_hosts.sidecar.server"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
