"""FastAPI and Starlette apps act as hosts through the SDK, under a real uvicorn."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateway import BASE_DOMAIN, Cluster, identity_of, seed_file, wait_until
from tests.support.plain_app import EXPECTED_APP_RESULTS, exercise_app
from tests.support.process_logs import ProcessLog
from tests.support.servers import die_with, free_port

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
