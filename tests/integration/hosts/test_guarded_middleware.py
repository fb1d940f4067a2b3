"""Tests for the write guard in the ASGI and aiohttp middleware."""

import asyncio
import json
from collections.abc import AsyncIterator, MutableMapping
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient
from pytest_aiohttp import AiohttpClient

from smartgw_hosts.agent import HostAgent
from smartgw_hosts.middleware import SmartgwASGI, aiohttp_middleware
from smartgw_hosts.ownership.clusters import directory_hash, owner
from smartgw_hosts.protocol import challenge
from smartgw_hosts.write_guard import NotOwner, WriteGuard
from tests.support.hosts.challenges import (
    ADDRESS,
    IDENTITY,
    challenge_body,
    is_valid_proof,
    new_challenge,
    responder,
)
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.services.directory_server import http_response, list_text, validator

Event = MutableMapping[str, Any]
Client = TestClient[web.Request, web.Application]
IDS = ("c1", "c2", "c3")
LOCAL_APP = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c1")
REMOTE_APP = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c2")
OWNER_HEADER = f"c2; directory={directory_hash(IDS)}"


@asynccontextmanager
async def agent(*, listed: bool = True) -> AsyncIterator[HostAgent]:
    """Yield an offline agent for a host in c1. If `listed` is set, it has the cluster list."""
    async with validator() as gateway:
        gateway.response = http_response(list_text(*IDS), 200, "Age: 0")
        host_agent = HostAgent(
            cluster="c1",
            host_id="h1",
            identity=IDENTITY,
            address=ADDRESS,
            apps=(LOCAL_APP, REMOTE_APP),
            nats_servers=["nats://127.0.0.1:1"],
            gateways=[gateway.url] if listed else [],
        )
        host_agent.guard.start()
        try:
            async with asyncio.timeout(WAIT_TIMEOUT):
                while listed and host_agent.owner_of(LOCAL_APP) is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.005)
            yield host_agent
        finally:
            await host_agent.guard.stop()


def assert_refused(status: int, owner_header: str | None, body: bytes) -> None:
    """Assert that the response is the guard's 421."""
    assert (status, owner_header) == (421, OWNER_HEADER)
    error = json.loads(body)["error"]
    assert (error["reason"], error["owner"], error["directory_hash"]) == (
        "not_owner",
        "c2",
        directory_hash(IDS),
    )


# ---- ASGI ----


class Asgi:
    """An app behind the middleware that records its requests."""

    def __init__(self, source: Any, **options: Any) -> None:
        self.requests: list[str] = []
        self._app = SmartgwASGI(self.app, source, **options)

    async def app(self, scope: Event, receive: Any, send: Any) -> None:
        self.requests.append(scope.get("method", scope["type"]))
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 200, "headers": [(b"x-a", b"1")]})
            await send({"type": "http.response.body", "body": b"app"})

    async def request(
        self, app: str, method: str = "POST", path: str = "/", body: bytes = b"", **scope: Any
    ) -> tuple[int, dict[bytes, bytes], bytes]:
        """Return the status, headers and body."""
        sent: list[Event] = []

        async def receive() -> Event:
            return {"type": "http.request", "body": body, "more_body": False}

        async def send(event: Event) -> None:
            sent.append(event)

        full_scope = {
            "type": "http",
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "query_string": b"",
            "headers": [(b"host", f"{app}.smart-app.example".encode())],
        } | scope
        await self._app(full_scope, receive, send)
        if not sent:
            return 0, {}, b""
        return sent[0]["status"], dict(sent[0]["headers"]), sent[1]["body"]


async def test_asgi_refuses_a_write() -> None:
    """By default the SDK returns 421 with the owner and directory, without calling the app."""
    async with agent() as source:
        server = Asgi(source)
        status, fields, body = await server.request(REMOTE_APP)
        assert_refused(status, fields[b"x-smartgw-owner"].decode(), body)
        assert fields[b"content-length"] == b"%d" % len(body)
        assert server.requests == []
        assert (await server.request(LOCAL_APP))[:2] == (200, {b"x-a": b"1"})
        assert (await server.request(REMOTE_APP, "GET"))[:2] == (200, {b"x-a": b"1"})
        app_headers = [(b"host", b"shop.example"), (b"x-smartgw-app", REMOTE_APP.encode())]
        assert (await server.request("", headers=app_headers))[0] == 421
        await server.request(REMOTE_APP, type="websocket")  # regardless of the scope's other keys
        assert server.requests == ["POST", "GET", "POST"]


async def test_asgi_flags_writes_when_the_owner_is_unknown() -> None:
    """A host without a cluster list accepts the write and flags it."""
    async with agent(listed=False) as source:
        server = Asgi(source)
        assert await server.request(REMOTE_APP) == (
            200,
            {b"x-a": b"1", b"x-smartgw-owner-unknown": b"yes"},
            b"app",
        )
        assert (await server.request(REMOTE_APP, "GET"))[1] == {b"x-a": b"1"}


async def test_asgi_still_answers_challenges() -> None:
    """A challenge is a POST but does not count as a write."""
    async with agent() as source:
        asked = new_challenge()
        status, fields, body = await Asgi(source).request(
            REMOTE_APP, path=challenge.PATH.decode(), body=challenge_body(asked)
        )
        assert is_valid_proof(asked, status, body)
        assert b"x-smartgw-owner" not in fields


async def test_the_agents_guard_learns_from_challenges() -> None:
    async with agent(listed=False) as host_agent:
        host_agent.responder.on_notice(f"generation=1, {LOCAL_APP}; epoch=2; owner=c3")
        assert (await Asgi(host_agent).request(LOCAL_APP))[0] == 421


async def test_the_guard_is_configurable() -> None:
    """The guard can be replaced or disabled, and a bare Responder has none."""
    async with agent() as source:
        assert (await Asgi(source, guard=False).request(REMOTE_APP))[0] == 200
        assert (await Asgi(responder()).request(REMOTE_APP))[0] == 200
        assert (await Asgi(responder(), guard=source.guard).request(REMOTE_APP))[0] == 421
        guard_without_list = WriteGuard("c1", tuple)
        assert (
            b"x-smartgw-owner-unknown"
            in (await Asgi(source, guard=guard_without_list).request(REMOTE_APP))[1]
        )


async def test_the_guard_can_be_called_directly() -> None:
    """The write guard can be called directly for work that does not arrive over HTTP."""
    async with agent() as source:
        assert source.owner_of(REMOTE_APP) == "c2"
        assert source.guard.check(LOCAL_APP)
        with pytest.raises(NotOwner) as exc_info:
            source.guard.check(REMOTE_APP)
        assert (exc_info.value.owner, exc_info.value.directory_hash) == ("c2", directory_hash(IDS))
    async with agent(listed=False) as source:
        assert source.owner_of(REMOTE_APP) is None
        assert not source.guard.check(REMOTE_APP)


async def test_apps_that_are_announced_later() -> None:
    """The guard uses the host's current list of apps."""
    async with agent() as source:
        source.update(apps=[REMOTE_APP])
        ip_host_headers = [(b"host", b"10.0.0.5:9000")]
        assert (await Asgi(source).request("", headers=ip_host_headers))[0] == 421


# ---- aiohttp ----


def guarded_app(source: HostAgent, **options: Any) -> tuple[web.Application, list[str]]:
    """Return an aiohttp app behind the middleware, and the requests that it handled."""
    handled: list[str] = []

    async def hello(request: web.Request) -> web.StreamResponse:
        handled.append(request.method)
        if request.path == "/moved":
            raise web.HTTPFound("/")
        if request.path == "/stream":
            response = web.StreamResponse()
            await response.prepare(request)
            await response.write(b"app")
            return response
        return web.Response(text="app")

    middleware: Any = aiohttp_middleware(source, **options)
    app = web.Application(middlewares=[middleware])
    app.router.add_route("*", "/{path:.*}", hello)
    return app, handled


async def send_request(
    client: Client, app: str, method: str = "POST", data: bytes = b"{}", path: str = "/"
) -> tuple[int, str | None, bytes]:
    """Return the status, the owner or owner-unknown header, and the body."""
    fields = {"Host": f"{app}.smart-app.example"}
    async with client.request(
        method, path, headers=fields, data=data, allow_redirects=False
    ) as reply:
        owner_header = reply.headers.get("x-smartgw-owner")
        flag = reply.headers.get("x-smartgw-owner-unknown")
        return reply.status, owner_header or (flag and f"unknown: {flag}"), await reply.read()


async def test_aiohttp_refuses_a_write(aiohttp_client: AiohttpClient) -> None:
    """By default the SDK returns 421 with the owner and directory, without calling the app."""
    async with agent() as source:
        app, handled = guarded_app(source)
        client = await aiohttp_client(app)
        assert_refused(*await send_request(client, REMOTE_APP))
        assert_refused(*await send_request(client, REMOTE_APP, "PUT", b"x" * 200_000))
        assert handled == []
        assert await send_request(client, LOCAL_APP) == (200, None, b"app")
        assert await send_request(client, REMOTE_APP, "GET", b"") == (200, None, b"app")
        assert handled == ["POST", "GET"]
    async with agent() as source:
        app, _ = guarded_app(source, guard=False)
        client = await aiohttp_client(app)
        assert (await send_request(client, REMOTE_APP))[0] == 200


async def test_aiohttp_flags_writes_when_the_owner_is_unknown(
    aiohttp_client: AiohttpClient,
) -> None:
    """The write is accepted and flagged, unless the handler already sent the headers."""
    async with agent(listed=False) as source:
        app, _ = guarded_app(source)
        client = await aiohttp_client(app)
        assert await send_request(client, REMOTE_APP) == (200, "unknown: yes", b"app")
        assert (await send_request(client, REMOTE_APP, path="/moved"))[:2] == (302, "unknown: yes")
        assert await send_request(client, REMOTE_APP, path="/stream") == (200, None, b"app")
        assert await send_request(client, REMOTE_APP, "GET", b"") == (200, None, b"app")
