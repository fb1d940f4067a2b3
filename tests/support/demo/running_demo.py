"""Starts, queries and stops a real `smartgw demo` in its own directory."""

import http.client
import json
import os
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from smartgw.base.os import locks
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, alive, command


class Demo:
    """A `smartgw demo` process on free ports, which is killed at the end of the block."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.folder = folder
        self.lines: list[str] = []
        self._logs = ProcessLog("demo", folder, "**/*.log")
        self.process = Program([*SMARTGW, "demo", "--dir", str(folder), *options])

    def ready(self) -> Self:
        for line in self.process.stdout:
            self.lines.append(line)
            if line == "READY\n":
                return self
        raise AssertionError(f"no READY: {''.join(self.lines)}\n{self.process.errors}")

    def manifest(self) -> dict[str, Any]:
        manifest: dict[str, Any] = json.loads((self.folder / "demo.json").read_bytes())
        return manifest

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.process.kill()
        self.process.communicate()
        self._logs.close()


def pids(manifest: dict[str, Any]) -> list[int]:
    """Return the processes that a running demo has started, directly or through a supervisor."""
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):
            parents[int(path.parent.name)] = int(path.read_text().rpartition(")")[2].split()[1])
    found = [manifest["pid"]]
    for ancestor in found:
        found += [pid for pid, parent in parents.items() if parent == ancestor]
    return found[1:]


def plant_demo(folder: Path, address: str) -> Path:
    """Make `folder/.demo` look like a running demo, and return the path of its demo.json."""
    machine = folder / ".demo/east"
    machine.mkdir(parents=True)
    (machine / "smartgw.toml").write_text(f'[listen]\ninternal = "{address}"\n')
    path = folder / ".demo/demo.json"
    path.write_text(json.dumps({"pid": os.getpid(), "machine": "east"}))
    path.chmod(0o600)
    # The lock is held until the test process exits.
    assert locks.try_lock(os.open(folder / ".demo/demo.lock", os.O_RDWR | os.O_CREAT))
    return path


def is_open(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=1).close()
    except OSError:
        return False
    return True


def leaked_resources(manifest: dict[str, Any], processes: list[int]) -> list[str]:
    """Return the processes and ports that a stopped demo has leaked."""
    addresses = [c[key] for c in manifest["clusters"] for key in ("http", "internal", "nats")]
    deadline = time.monotonic() + WAIT_TIMEOUT
    while True:
        leaked = [f"process {pid}: {command(pid)}" for pid in processes if alive(pid)]
        leaked += [f"port {address}" for address in addresses if is_open(address)]
        if not leaked or time.monotonic() > deadline:
            return leaked
        time.sleep(0.02)


def demo_request(
    manifest: dict[str, Any],
    path: str,
    method: str = "GET",
    *,
    app: str = "shop",
    body: bytes = b"",
    cluster_index: int = 0,
) -> tuple[int, bytes]:
    """Send a request to an app through the given cluster, and return the status and body."""
    status, content, _ = demo_request_with_headers(
        manifest, path, method, app=app, body=body, cluster_index=cluster_index
    )
    return status, content


def demo_request_with_headers(
    manifest: dict[str, Any],
    path: str,
    method: str = "GET",
    *,
    app: str = "shop",
    body: bytes = b"",
    cluster_index: int = 0,
) -> tuple[int, bytes, http.client.HTTPMessage]:
    """Send a request to an app and return the status, body and headers."""
    connection = http.client.HTTPConnection(
        manifest["clusters"][cluster_index]["http"], timeout=WAIT_TIMEOUT
    )
    try:
        headers = {"Host": f"{app}.{manifest['base_domain']}"}
        connection.request(method, path, body=body or None, headers=headers)
        response = connection.getresponse()
        return response.status, response.read(), response.headers
    finally:
        connection.close()
