"""Apps act as hosts through the SDK, under their real servers."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.apps.plain_app import EXPECTED_APP_RESULTS, exercise_app
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, identity_of, seed_file, wait_until
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.programs import Program
from tests.support.processes.servers import WAIT_TIMEOUT, die_with, free_port

AGENT = """
import contextlib, hashlib, sys
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.keyfile import load
from smartgw_hosts.middleware import SmartgwASGI
from smartgw_hosts.protocol.identity import PublicKey

name, host_id, address, bus, key = sys.argv[1:6]
agent = HostAgent(cluster="c1", host_id=host_id, identity=load("host.seed"), address=address,
                  apps=[name], nats_servers=[bus], pin=[PublicKey.parse(key)])

@contextlib.asynccontextmanager
async def lifespan(app):
    async with agent:
        yield
"""
FASTAPI = """
from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import PlainTextResponse

app = FastAPI(lifespan=lifespan)
app.add_middleware(SmartgwASGI, agent=agent)

@app.api_route("/", methods=["GET", "POST"], response_class=PlainTextResponse)
async def hello(request: Request):
    return f"{name}: {request.method}"

@app.put("/upload")
async def upload(request: Request):
    digest = hashlib.sha256()
    async for piece in request.stream():
        digest.update(piece)
    return {"sha256": digest.hexdigest()}

@app.websocket("/ws")
async def echo(socket: WebSocket):
    await socket.accept()
    await socket.send_text(f"{name}: {await socket.receive_text()}")
"""
STARLETTE = """
from starlette.applications import Starlette
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.routing import Route, WebSocketRoute

async def hello(request):
    return PlainTextResponse(f"{name}: {request.method}")

async def upload(request):
    return JSONResponse({"sha256": hashlib.sha256(await request.body()).hexdigest()})

async def echo(socket):
    await socket.accept()
    await socket.send_text(f"{name}: {await socket.receive_text()}")

routes = [Route("/", hello, methods=["GET", "POST"]), Route("/upload", upload, methods=["PUT"]),
          WebSocketRoute("/ws", echo)]
app = SmartgwASGI(Starlette(routes=routes, lifespan=lifespan), agent)
"""
SERVE = """
import uvicorn
uvicorn.run(app, host="127.0.0.1", port=int(address.rpartition(":")[2]), timeout_keep_alive=90)
"""
HOLD = """
import asyncio, os

port = int(address.rpartition(":")[2])

async def hold():
    print("holding", flush=True)
    while not os.path.exists("release"):
        await asyncio.sleep(0.02)
"""
HOLDING_FASTAPI = """
import uvicorn

app.post("/hold")(hold)
uvicorn.run(app, port=port, access_log=False)
"""
AIOHTTP = """
from aiohttp import web

async def respond(request):
    if request.path == "/hold":
        await hold()
    return web.Response()

app = web.Application()
app.router.add_route("*", "/{path:.*}", respond)
"""
RUN_APP = """
from smartgw_hosts.middleware import aiohttp_middleware

async def run_agent(app):
    async with agent:
        yield

app.middlewares.append(aiohttp_middleware(agent))
app.cleanup_ctx.append(run_agent)
web.run_app(app, host="127.0.0.1", port=port, print=None)
"""
RUN_TUNNEL = """
from smartgw_hosts.tunnel.agent import TunnelAgent

async def main():
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    async with TunnelAgent(gateways=[sys.argv[6]], to=("127.0.0.1", port), apps=[name],
                           host_id=host_id, identity=load("host.seed"),
                           shutdown_timeout=60) as host:
        await host.wait()

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    instance = Cluster()
    instance.gateway()
    yield instance
    instance.stop()


@pytest.mark.parametrize("text", [FASTAPI, STARLETTE], ids=["fastapi", "starlette"])
def test_framework_app_serves_as_a_host(cluster: Cluster, tmp_path: Path, text: str) -> None:
    """GET, POST, uploads and WebSocket work with `add_middleware` or a wrapper."""
    [gateway] = cluster.gateways
    name, host_id = cluster.new_app(), cluster.new_host_id()
    seed_file(tmp_path / "host.seed", host_id)
    address = f"http://127.0.0.1:{free_port()}"
    parent = os.getpid()
    checked_log = ProcessLog(name, tmp_path, "log")
    with open(tmp_path / "log", "wb") as log:
        argv = [
            sys.executable,
            "-c",
            AGENT + text + SERVE,
            name,
            host_id,
            address,
            cluster.nats.url,
            identity_of("cluster c1").public_key.text,
        ]
        server = subprocess.Popen(
            argv, cwd=tmp_path, stderr=log, stdout=log, preexec_fn=lambda: die_with(parent)
        )
    try:
        wait_until(
            lambda: gateway.request(f"{name}.{BASE_DOMAIN}").status == 200,
            timeout=60,
            description=(tmp_path / "log").read_text,
        )
        host, port = gateway.public
        results = asyncio.run(exercise_app(f"http://{host}:{port}", f"{name}.{BASE_DOMAIN}", name))
        assert results == {**EXPECTED_APP_RESULTS, "limit": results["limit"]}, (
            tmp_path / "log"
        ).read_text()
        server.terminate()
        assert server.wait(30) is not None
        wait_until(lambda: gateway.reason(host_id) == "left")
    finally:
        checked_log.close()
        server.kill()
        server.wait()


@pytest.mark.parametrize(
    ("text", "status"),
    [
        pytest.param(FASTAPI + HOLDING_FASTAPI, -signal.SIGTERM, id="fastapi"),
        pytest.param(AIOHTTP + RUN_APP, 0, id="aiohttp"),
        pytest.param(AIOHTTP + RUN_TUNNEL, -signal.SIGTERM, id="tunnel"),
    ],
)
def test_sigterm_takes_a_host_out_of_rotation_while_a_write_finishes(
    cluster: Cluster, tmp_path: Path, text: str, status: int
) -> None:
    [gateway] = cluster.gateways
    name = cluster.new_app()
    hostname = f"{name}.{BASE_DOMAIN}"
    host_id = cluster.new_host_id()
    seed_file(tmp_path / "host.seed", host_id)
    argv = [sys.executable, "-c", AGENT + HOLD + text, name, host_id]
    argv += [f"http://127.0.0.1:{free_port()}", cluster.nats.url]
    argv += [identity_of("cluster c1").public_key.text, f"http://127.0.0.1:{gateway.port}"]
    server = Program(argv, cwd=tmp_path)
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        stack.callback(server.communicate)
        stack.callback(server.kill)
        wait_until(lambda: gateway.request(hostname).status == 200)
        write = threads.submit(gateway.request, hostname, "/hold", method="POST")
        assert server.stdout.readline() == "holding\n"
        server.terminate()
        # A tunneled host is listed as having left only when its last tunnel has closed.
        if RUN_TUNNEL not in text:
            wait_until(lambda: gateway.reason(host_id) == "left")
        wait_until(lambda: gateway.request(hostname).status == 503)
        (tmp_path / "release").touch()
        assert write.result().status == 200
        assert server.wait(WAIT_TIMEOUT) == status
        wait_until(lambda: gateway.reason(host_id) == "left")
