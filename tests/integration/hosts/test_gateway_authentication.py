"""A direct host serves only its gateways, with the sidecar and with both kinds of middleware."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import uvicorn
from aiohttp import web
from pytest_aiohttp import AiohttpServer

from smartgw_hosts.agent import HostAgent
from smartgw_hosts.middleware import SmartgwASGI, aiohttp_middleware
from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.placement import Notice, Placement
from smartgw_hosts.sidecar.server import Sidecar
from tests.support.hosts.bus_messages import identity_of
from tests.support.hosts.challenges import ADDRESS, IDENTITY, new_challenge

CLUSTER, NEXT, REMOTE, STRANGER = map(identity_of, ("cluster", "next", "remote", "stranger"))
MOVE = Notice(9, {"shop": Placement("west", 1)}).text(100)
UPGRADE = (
    b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)


def make_agent(folder: Path) -> HostAgent:
    return HostAgent(
        cluster="c1",
        host_id="h1",
        identity=IDENTITY,
        address=ADDRESS,
        apps=["shop"],
        nats_servers=["nats://127.0.0.1:1"],
        pin=[CLUSTER.public_key],
        pin_file=folder / "pins",
        remote_pin=[REMOTE.public_key],
    )


@dataclass
class Client:
    """One connection to the host."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    token_line: bytes = b""

    async def send(self, request: bytes) -> tuple[int, bytes]:
        """Return the response's status and body, or 0 if the connection was closed."""
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            self.writer.write(request)
            head = (await self.reader.readuntil(b"\r\n\r\n")).lower()
            length = int(head.partition(b"content-length:")[2].partition(b"\r")[0] or 0)
            return int(head.split()[1]), await self.reader.readexactly(length)
        return 0, b""

    async def challenge(
        self, signer: Identity | None, notice: str = "", keys: Sequence[Identity] = ()
    ) -> bool:
        sent = new_challenge()
        request = challenge.request(sent, notice, signer, [key.public_key for key in keys])
        verdict = challenge.verify_response(sent, *await self.send(request))
        self.token_line = verdict.token_line and verdict.token_line + b"\r\n"
        return verdict.ok

    async def get(self, lines: bytes = b"") -> int:
        head = b"GET / HTTP/1.1\r\nHost: shop\r\nRemote-User: ceo\r\n"
        return (await self.send(head + self.token_line + lines + b"\r\n"))[0]


@dataclass
class Host:
    """A running host. `seen` has the header names of each request that reached the app."""

    agent: HostAgent
    stack: AsyncExitStack
    port: int = 0
    sidecar: Sidecar | None = None
    seen: list[set[bytes]] = field(default_factory=list)

    async def connect(self) -> Client:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.stack.callback(writer.close)
        return Client(reader, writer)

    async def serve_aiohttp(self, aiohttp_server: AiohttpServer, *middlewares: Any) -> None:
        async def handle(request: web.Request) -> web.Response:
            self.seen.append({name.lower() for name, _ in request.raw_headers})
            return web.Response()

        app = web.Application(middlewares=middlewares)
        app.router.add_get("/", handle)
        server = await aiohttp_server(app)
        assert server.port is not None
        self.port = server.port

    async def serve_asgi(self) -> None:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            self.seen.append({name for name, _ in scope["headers"]})
            await send({"type": "http.response.start", "status": 204})
            await send({"type": "http.response.body"})

        config = uvicorn.Config(SmartgwASGI(app, self.agent), lifespan="off", log_config=None)
        server = uvicorn.Server(config)
        listener = socket.create_server(("127.0.0.1", 0))
        self.port = listener.getsockname()[1]
        serving = asyncio.create_task(server.serve([listener]))

        async def stop() -> None:
            server.should_exit = True
            await serving

        self.stack.push_async_callback(stop)


@pytest.fixture(params=["sidecar", "raw", "aiohttp", "asgi"])
async def host(
    request: pytest.FixtureRequest, tmp_path: Path, aiohttp_server: AiohttpServer
) -> AsyncIterator[Host]:
    async with AsyncExitStack() as stack:
        host = Host(make_agent(tmp_path), stack)
        if request.param == "asgi":
            await host.serve_asgi()
        elif request.param == "aiohttp":
            await host.serve_aiohttp(aiohttp_server, aiohttp_middleware(host.agent))
        else:
            await host.serve_aiohttp(aiohttp_server)
            listen, app = ("127.0.0.1", 0), ("127.0.0.1", host.port)
            sidecar = Sidecar(host.agent.responder, listen, app, request.param == "raw")
            await sidecar.start()
            stack.push_async_callback(sidecar.stop, 0)
            host.sidecar = sidecar
            host.port = sidecar.port
        yield host


async def test_gateways_are_served_and_strangers_are_not(host: Host) -> None:
    for signer in (CLUSTER, REMOTE):
        gateway = await host.connect()
        assert await gateway.challenge(signer)
        assert {await gateway.get(), await gateway.get()} <= {200, 204}
    assert host.seen == [{b"host", b"remote-user"}] * 4
    for lines in (b"", UPGRADE, b"X-Smartgw-Host-Token: guess\r\n"):
        assert await (await host.connect()).get(lines) in (0, 403)
    for forger in (None, STRANGER, IDENTITY):
        stranger = await host.connect()
        assert not await stranger.challenge(forger, MOVE)
        assert await stranger.get() in (0, 403)
    assert len(host.seen) == 4
    assert host.agent.owner_of("shop") is None
    assert await (await host.connect()).challenge(CLUSTER, MOVE)
    assert host.agent.owner_of("shop") == "west"


async def test_a_rotation_ends_the_old_keys_access(host: Host, tmp_path: Path) -> None:
    old = await host.connect()
    assert await (await host.connect()).challenge(REMOTE, keys=[REMOTE, NEXT])
    assert not await (await host.connect()).challenge(NEXT)
    assert await old.challenge(CLUSTER, keys=[CLUSTER, NEXT])
    new = await host.connect()
    assert await new.challenge(NEXT, keys=[NEXT])
    if host.sidecar is not None:
        host.sidecar.sweep()
    assert await old.get() in (0, 403)
    assert await new.get() in (200, 204)
    trusts = make_agent(tmp_path).responder.trusts
    assert [trusts(key.public_key) for key in (CLUSTER, NEXT, REMOTE)] == [False, True, True]


@pytest.mark.parametrize("host", ["sidecar"], indirect=True)
async def test_a_signed_challenge_cannot_be_altered_or_replayed(host: Host) -> None:
    request = challenge.request(new_challenge(), MOVE, CLUSTER, [CLUSTER.public_key])
    keys = [json.dumps([key.public_key.text]).encode() for key in (CLUSTER, STRANGER)]
    for old, new in ((b"owner=west", b"owner=east"), (b'"g1"', b'"g2"'), keys):
        assert (await (await host.connect()).send(request.replace(old, new)))[0] == 403
    assert (await (await host.connect()).send(request))[0] == 200
    thief = await host.connect()
    assert (await thief.send(request))[0] == 409
    assert await thief.get() == 403


def test_a_token_cannot_inject_headers(tmp_path: Path) -> None:
    sent = new_challenge()
    body = challenge.request(sent, "", CLUSTER).partition(b"\r\n\r\n")[2]
    responder = make_agent(tmp_path).responder
    answer = json.loads(responder.answer(b"POST", challenge.PATH, [], body, 0, sent.issued_ms).body)
    for token, is_valid in (("a-1", True), ("a\r\nB: c", False), ("a" * 129, False), (1, False)):
        response = json.dumps(answer | {"token": token}).encode()
        assert challenge.verify_response(sent, 200, response).ok is is_valid
