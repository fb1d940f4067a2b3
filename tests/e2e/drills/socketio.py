"""Checks that Socket.IO clients with default settings stick to one of two hosts.

Socket.IO keeps sessions in process memory, and each session starts with several requests. `python
-m tests.e2e.drills.socketio` tests cookie affinity with clients that store cookies, address
affinity with clients that do not, and no affinity for comparison. npm packages are installed in a
temporary directory. The drill exits with 1 if any sticky client fails to connect, and is skipped
with exit code 0 without Node.js or npm.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.support.gateway import BROWSER_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.paths import DATA_DIR
from tests.support.servers import Nats, die_with, free_port

SCRIPTS = DATA_DIR / "socketio"
PACKAGES = ("socket.io@4", "socket.io-client@4")
CLIENTS = 20


def install(folder: Path) -> None:
    """Copy the scripts to a directory and install their dependencies."""
    for script in SCRIPTS.iterdir():
        shutil.copy(script, folder)
    quiet = ("--no-audit", "--no-fund", "--loglevel=error")
    subprocess.run(["npm", "install", *quiet, *PACKAGES], cwd=folder, check=True)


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


def main(argv: Sequence[str]) -> int:
    """Run the drill and return 0 if every client connected when affinity was enabled."""
    if argv:
        print(__doc__, file=sys.stderr)
        return 2
    if missing := [name for name in ("node", "npm") if shutil.which(name) is None]:
        print(f"skipped: {' and '.join(missing)} not found")
        return 0
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="smartgw-socketio-")))
        install(folder)
        nats = Nats(jetstream=True).start()
        stack.callback(nats.stop)
        cluster = Cluster(nats=nats)
        stack.callback(cluster.stop)
        gateway = cluster.gateway()
        app = cluster.new_app("chat")
        for name in ("one", "two"):
            server, port = serve(folder, name)
            stack.callback(server.wait)
            stack.callback(server.kill)
            sidecar = Sidecar(cluster, cluster.new_host_id(), [app], port, raw=False).start()
            stack.callback(sidecar.stop)
        url = f"http://{app}.{BROWSER_DOMAIN}:{gateway.port}"
        min_connected = CLIENTS
        for sticky in (None, "cookie", "address"):
            set_affinity(gateway, app, sticky)
            found = connect_clients(folder, url, *(["cookies"] if sticky == "cookie" else []))
            good = len(found) - found.count(None)
            hosts = len(set(found) - {None})
            print(f"sticky {sticky or 'off'}: {good} of {CLIENTS}, at {hosts} hosts", flush=True)
            if sticky is not None:
                min_connected = min(min_connected, good)
    print(f"{min_connected} of {CLIENTS} connected and upgraded")
    return 0 if min_connected == CLIENTS else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
