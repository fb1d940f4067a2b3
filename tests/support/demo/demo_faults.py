"""Causes real faults in a running demo, so that the dashboard has problems to show."""

import json
import os
import signal
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from smartgw.client.client import ApiClient, ApiEndpoint, Body
from tests.support.gateways.gateway import wait_until


@dataclass(frozen=True, slots=True)
class RunningDemo:
    """A running demo. `info` is the content of its demo.json."""

    folder: Path
    info: Mapping[str, Any]

    @property
    def clusters(self) -> list[Mapping[str, Any]]:
        return list(self.info["clusters"])

    @property
    def owner(self) -> Mapping[str, Any]:
        """The cluster that owns the app `shop`."""
        return next(item for item in self.clusters if item["id"] == self.info["apps"][0]["owner"])

    def call(self, method: str, path: str, body: Body = None) -> Any:
        """Call the API of the first gateway. Raises CommandError."""
        api = ApiClient(ApiEndpoint(self.clusters[0]["internal"]))
        return api.result(api.request(method, path, body))

    @contextmanager
    def kill_temporarily(self, pid: int) -> Iterator[None]:
        """Kill a process, and have the demo restart it when the block exits."""
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not Path(f"/proc/{pid}").exists())
        try:
            yield
        finally:
            os.kill(self.info["pid"], signal.SIGUSR1)


class _OtherProgram(BaseHTTPRequestHandler):
    """A server without POST support, which responds to every challenge with 501."""

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


@contextmanager
def unverified_host(demo: RunningDemo) -> Iterator[None]:
    """Let another program take over a direct host's port. Only traffic to `shop` reveals this."""
    host_id = f"{demo.owner['id']}-1"
    host = ApiClient(ApiEndpoint(demo.owner["internal"])).get(f"/api/v3/hosts/{host_id}")
    port = int(host["address"].rpartition(":")[2])
    with (
        demo.kill_temporarily(demo.owner["pids"]["hosts"][host_id]),
        ThreadingHTTPServer(("127.0.0.1", port), _OtherProgram) as server,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def add_unverified_domain(demo: RunningDemo) -> None:
    """Claim a domain, but publish its TXT record under the wrong name."""
    claim = "/api/v3/apps/shop/domains/www.example.test"
    records = demo.call("PUT", claim, {})["records"]
    value = next(entry["value"] for entry in records if entry["proof"] == "txt")
    wrong_record = "/api/v3/dns/zones/example.test/rrsets/www.example.test./TXT"
    demo.call("PUT", wrong_record, {"ttl": 5, "rdata": [json.dumps(value)]})
    demo.call("POST", f"{claim}/check")
