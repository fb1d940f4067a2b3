"""Replacing an app's host fails no ordinary request, whatever its other visitors are doing."""

import json
import logging
import os
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import Guide
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.workload.traffic import Workload

pytestmark = pytest.mark.slow

DEPLOYS = 20
KINDS = ("sidecar", "tunnel", "fastapi", "aiohttp")
HOLD_SECONDS = 6
"""Longer than a sidecar's shutdown timeout, which cuts WebSockets. Hosts wait for the others."""
FASTAPI_ROUTES = """
import asyncio, contextlib, itertools
from fastapi import Request, Response, WebSocket, WebSocketDisconnect
from fastapi.responses import StreamingResponse
from starlette.requests import ClientDisconnect

async def stream(chunks, pause):
    for chunk in chunks:
        yield chunk
        await asyncio.sleep(pause)

@app.api_route("/workload/reply", methods=["GET", "POST"])
async def reply(request: Request, seconds: float = 0):
    with contextlib.suppress(ClientDisconnect):
        await request.body()
    await asyncio.sleep(seconds)
    return Response(Path.cwd().name)

@app.post("/workload/events")
async def events():
    chunks = itertools.repeat(b"data: word\\n\\n")
    return StreamingResponse(stream(chunks, 0.25), media_type="text/event-stream")

@app.api_route("/workload/download", methods=["GET", "POST"])
async def download():
    return StreamingResponse(stream([bytes(65536)] * 1024, 0))

@app.websocket("/workload/websocket")
async def echo(socket: WebSocket):
    await socket.accept()
    with contextlib.suppress(WebSocketDisconnect):
        async for text in socket.iter_text():
            await socket.send_text(text)
"""
AIOHTTP_ROUTES = """
from tests.support.workload.app import add_routes
add_routes(app, Path.cwd().name)
"""

_log = logging.getLogger(__name__)


def prepare_release(kind: str, token: str, folder: Path) -> list[list[str]]:
    """Write an app that responds with its folder's name, and return the commands that run it."""
    port = str(free_port())
    if kind in ("sidecar", "tunnel"):
        listen = ["--listen", f"127.0.0.1:{free_port()}"] if kind == "sidecar" else []
        return [
            [sys.executable, "-m", "tests.support.workload.app", port, folder.name],
            [*SMARTGW, "host", port, "--join", token, *listen],
        ]
    page = Guide("apps/sdk.md")
    if kind == "fastapi":
        source = page.file("shop.py") + FASTAPI_ROUTES
        arguments = ["-m", "uvicorn", "shop:app", "--port", port, "--timeout-keep-alive", "90"]
        arguments.append("--no-access-log")
    else:
        source = page.file("shop.py", 1).replace("if __name__", f"{AIOHTTP_ROUTES}if __name__")
        # A stopping aiohttp server no longer reads uploads, but would wait a minute for them.
        source = source.replace("keepalive_timeout", "shutdown_timeout=2, keepalive_timeout")
        arguments = ["shop.py"]
    (folder / "join-token").write_text(token)
    (folder / "shop.py").write_text(source.replace("10.0.0.5", "127.0.0.1").replace("3000", port))
    return [[sys.executable, *arguments]]


@contextmanager
def release(kind: str, token: str, folder: Path) -> Iterator[None]:
    """Run a new host. Leaving the block sends it SIGTERM, and waits for it to exit."""
    folder.mkdir()
    paths = os.pathsep.join([os.environ["PYTHONPATH"], str(Path(__file__).parents[3])])
    env = {**os.environ, "XDG_STATE_HOME": str(folder), "PYTHONPATH": paths}
    with ExitStack() as stack:
        for command in prepare_release(kind, token, folder):
            program = Program(command, cwd=folder, env=env)
            stack.callback(program.kill)
            stack.callback(program.communicate, WAIT_TIMEOUT)
            stack.callback(program.terminate)
        yield


def wait_until_serving(workload: Workload, name: str) -> None:
    wait_until(
        lambda: any(result.response == name for result in workload.results[-100:]),
        description=workload.summary,
    )


def deploy_repeatedly(
    machine: InstalledMachine, kind: str, folder: Path, current: ExitStack
) -> Workload:
    """Start each release before stopping the one before it. The last one stays in `current`."""
    code, output, errors = machine.run("invite", "host", "--app", kind, "--uses", "30", "--json")
    assert code == 0, errors
    token = json.loads(output)["join"]
    machine.api.put(f"/api/v3/apps/{kind}", {"limit": 1_000_000})
    current.enter_context(release(kind, token, folder / kind))
    hostname = f"{kind}.{DOMAIN}"
    gateways = [(machine.address, machine.ports.https)]
    with Workload(hostname, gateways, tls=True, kinds=()).running() as probe:
        probe.wait_until_active()
    workload = Workload(hostname, gateways, tls=True, hold_seconds=HOLD_SECONDS)
    starts = []
    stops = []
    with workload.running():
        for number in range(DEPLOYS):
            workload.wait_until_active()
            name = f"{kind}-{number}"
            started_at = time.monotonic()
            with current.pop_all():
                current.enter_context(release(kind, token, folder / name))
                wait_until_serving(workload, name)
                serving_at = time.monotonic()
            starts.append(serving_at - started_at)
            stops.append(time.monotonic() - serving_at)
        workload.wait_until_active()
    for step, seconds in (("start", starts), ("stop", stops)):
        _log.info(
            "%s %s: median %.1f s, max %.1f s", kind, step, statistics.median(seconds), max(seconds)
        )
    _log.info("%s %s", kind, workload.summary())
    return workload


@pytest.mark.timeout(900)
def test_deploys_fail_no_ordinary_request_and_raise_no_problem(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    """The kinds of hosts deploy at the same time, because a deploy is mostly spent waiting."""
    folder = tmp_path_factory.mktemp("d")
    problems: dict[str, str] = {}
    # A busy machine must not be mistaken for a Redis failure.
    env = {"SMARTGW_REDIS__TIMEOUT": "1"}
    with (
        InstalledMachine(folder, env=env) as machine,
        ExitStack() as hosts,
        ThreadPoolExecutor() as threads,
    ):
        machine.init("--workers", "2")
        runs = {
            kind: threads.submit(
                deploy_repeatedly, machine, kind, folder, hosts.enter_context(ExitStack())
            )
            for kind in KINDS
        }
        while not all(run.done() for run in runs.values()):
            time.sleep(1)
            for problem in machine.api.get("/api/v3/problems")["problems"]:
                problems[problem["id"]] = str(problem)
    failures = [(kind, each) for kind, run in runs.items() for each in run.result().failures()]
    assert not failures, problems
    assert not problems, "\n".join(problems.values())
