"""Socket.IO clients with default settings stick to one of two hosts.

Socket.IO keeps sessions in process memory, and each session starts with several requests.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.gateways.gateway import BROWSER_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.paths import DATA_DIR
from tests.support.processes.servers import Nats, die_with, free_port
from tests.support.processes.third_party import npm_install

pytestmark = [pytest.mark.external, pytest.mark.needs("node", "npm")]

SCRIPTS = DATA_DIR / "socketio"
PACKAGES = ("socket.io@4.8.4", "socket.io-client@4.8.4")
CLIENTS = 20


def install(folder: Path) -> None:
    """Copy the scripts to a directory and install their dependencies."""
    for script in SCRIPTS.iterdir():
        shutil.copy(script, folder)
    npm_install(folder, *PACKAGES)


def serve(folder: Path, name: str) -> tuple[subprocess.Popen[str], int]:
    """Start a server that identifies itself as `name`, and return it with its port."""
    port, parent = free_port(), os.getpid()
    process = subprocess.Popen(
        ["node", "server.js"],
        cwd=folder,
        env={**os.environ, "PORT": str(port), "NAME": name},
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: die_with(parent),
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "listening\n"
    return process, port


def set_affinity(gateway: Gateway, app: str, sticky: object) -> None:
    """Set the app's session affinity and wait until it is applied."""
    status, body = gateway.internal(f"/api/v3/apps/{app}", "PUT", {"sticky": sticky})
    assert status in (200, 201), body
    path = f"/api/v3/explain?host={app}.{BROWSER_DOMAIN}"
    wait_until(lambda: json.loads(gateway.internal(path)[1])["policy"]["sticky"] == sticky)


def connect_clients(folder: Path, *arguments: str) -> list[str | None]:
    """Return the server that answered each client, or None for a client that failed."""
    done = subprocess.run(
        ["node", "client.js", *arguments], cwd=folder, check=True, capture_output=True, text=True
    )
    found: list[str | None] = json.loads(done.stdout)
    return found


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster with shared state."""
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            yield cluster
        finally:
            cluster.stop()


def test_every_client_connects_with_session_affinity(cluster: Cluster, tmp_path: Path) -> None:
    install(tmp_path)
    with ExitStack() as stack:
        gateway = cluster.gateway()
        app = cluster.new_app("chat")
        for name in ("one", "two"):
            server, port = serve(tmp_path, name)
            stack.enter_context(server)
            stack.callback(server.kill)
            sidecar = Sidecar(cluster, cluster.new_host_id(), [app], port, raw=False).start()
            stack.callback(sidecar.stop)
        url = f"http://{app}.{BROWSER_DOMAIN}:{gateway.port}"

        set_affinity(gateway, app, "cookie")
        servers = connect_clients(tmp_path, url, "cookies")
        assert len(servers) == CLIENTS
        assert set(servers) == {"one", "two"}

        set_affinity(gateway, app, "address")
        assert connect_clients(tmp_path, url) in (["one"] * CLIENTS, ["two"] * CLIENTS)
