"""Starts, queries and stops a real `smartgw demo` in its own directory."""

import http.client
import json
import socket
import time
from pathlib import Path
from typing import Any, Self

from tests.support.process_logs import ProcessLog
from tests.support.programs import SMARTGW, Program
from tests.support.servers import PATIENCE, alive, command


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

    def facts(self) -> dict[str, Any]:
        facts: dict[str, Any] = json.loads((self.folder / "demo.json").read_bytes())
        return facts

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *of: object) -> None:
        self.process.kill()
        self.process.communicate()
        self._logs.close()


def pids(facts: dict[str, Any]) -> list[int]:
    found: list[int] = []
    for cluster in facts["clusters"]:
        of = cluster["pids"]
        found += [*of["gateway"], of["nats"], of["valkey"], *of["hosts"].values()]
    return found


def is_open(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=1).close()
    except OSError:
        return False
    return True


def left_by(facts: dict[str, Any]) -> list[str]:
    """Return the processes and ports that a stopped demo has leaked."""
    addresses = [c[key] for c in facts["clusters"] for key in ("http", "internal", "nats")]
    deadline = time.monotonic() + PATIENCE
    while True:
        left = [f"process {pid}: {command(pid)}" for pid in pids(facts) if alive(pid)]
        left += [f"port {address}" for address in addresses if is_open(address)]
        if not left or time.monotonic() > deadline:
            return left
        time.sleep(0.02)


def ask(
    facts: dict[str, Any],
    path: str,
    method: str = "GET",
    *,
    app: str = "shop",
    body: bytes = b"",
    by: int = 0,
) -> tuple[int, bytes]:
    """Send a request to an app through the given cluster, and return the status and body."""
    status, content, _ = ask_fully(facts, path, method, app=app, body=body, by=by)
    return status, content


def ask_fully(
    facts: dict[str, Any],
    path: str,
    method: str = "GET",
    *,
    app: str = "shop",
    body: bytes = b"",
    by: int = 0,
) -> tuple[int, bytes, http.client.HTTPMessage]:
    """Send a request to an app and return the status, body and headers."""
    connection = http.client.HTTPConnection(facts["clusters"][by]["http"], timeout=PATIENCE)
    try:
        headers = {"Host": f"{app}.{facts['base_domain']}"}
        connection.request(method, path, body=body or None, headers=headers)
        response = connection.getresponse()
        return response.status, response.read(), response.headers
    finally:
        connection.close()
