"""An app's only process or host restarts under load, on an installation made by `init`."""

import itertools
import json
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.paths import REPO
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

pytestmark = pytest.mark.slow
RESTARTS = 20
CLIENT_METHODS = ["GET", "POST"] * 4


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("restart")) as installed:
        installed.init("--workers", "2", "--set=rate_limits.requests=1000000")
        yield installed


def send(machine: InstalledMachine, app: str, method: str, path: str) -> RawResponse:
    body = "Content-Length: 5\r\n\r\norder" if method == "POST" else "\r\n"
    with Downstream((machine.address, machine.ports.http)) as client:
        client.send(f"{method} {path} HTTP/1.1\r\nHost: {app}.{DOMAIN}\r\n{body}".encode())
        return client.read_response()


def stop(program: Program) -> None:
    program.send_signal(signal.SIGTERM)
    program.communicate(WAIT_TIMEOUT)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("app", "restarted", "options"),
    [
        ("shop", "server", []),
        ("blog", "server", ["--upstream-check", "/ready"]),
        ("wiki", "host", []),
    ],
)
def test_twenty_graceful_restarts(
    machine: InstalledMachine, tmp_path: Path, app: str, restarted: str, options: list[str]
) -> None:
    machine.api.put(f"/api/v3/apps/{app}", {"label": app, "plain_http": True})
    token = json.loads(machine.run("invite", "host", "--app", app, "--json")[1])["join"]
    port = str(free_port())
    log = tmp_path / "requests"
    env = {**os.environ, "REQUEST_LOG": str(log), "XDG_STATE_HOME": str(tmp_path)}
    server = [
        sys.executable,
        "-m",
        "uvicorn",
        "tests.support.apps.recording_app:app",
        "--port",
        port,
    ]
    commands = {
        "server": [*server, "--lifespan", "off", "--no-access-log"],
        "host": [*SMARTGW, "host", port, "--join", token, *options],
    }
    running = {name: Program(command, cwd=REPO, env=env) for name, command in commands.items()}
    responses: dict[str, RawResponse] = {}
    numbers = itertools.count()
    finished = threading.Event()

    def send_requests(method: str) -> None:
        while not finished.wait(0.01):
            path = f"/{method}/{next(numbers)}"
            responses[path] = send(machine, app, method, path)

    def wait_for_traffic() -> None:
        wait_until(lambda: send(machine, app, "GET", "/ready").status == 200)
        goal = len(responses) + 100
        wait_until(lambda: len(responses) >= goal)

    with ThreadPoolExecutor(len(CLIENT_METHODS)) as executor:
        try:
            # Each worker learns about the new host separately.
            wait_until(
                lambda: all(send(machine, app, "GET", "/ready").status == 200 for _ in range(10))
            )
            clients = [executor.submit(send_requests, method) for method in CLIENT_METHODS]
            wait_for_traffic()
            for _ in range(RESTARTS):
                stop(running[restarted])
                running[restarted] = Program(commands[restarted], cwd=REPO, env=env)
                wait_for_traffic()
            finished.set()
            for client in clients:
                client.result()
        finally:
            finished.set()
            for program in running.values():
                stop(program)

    processed = Counter(log.read_text().split())
    failed = {path: response for path, response in responses.items() if response.status != 200}
    print(f"{len(responses)} requests, failed: {list(failed)}")
    assert [path for path in responses if path not in failed and processed[path] != 1] == []
    for path, response in failed.items():
        # The server closed its socket just after the write arrived. Nobody else can know whether
        # it ran, so it is not sent again.
        sent = response.header("x-smartgw-request-sent")
        assert (restarted, response.status, sent) == ("server", 502, "full"), (path, response.body)
        assert processed[path] <= 1
