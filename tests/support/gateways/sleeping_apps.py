"""A platform's backend for tests, which starts and stops hosts when a webhook tells it to."""

import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.support.gateways.gateway import Gateway, wait_until


class Backend(ThreadingHTTPServer):
    """Records the events of apps, and runs the action in `on` for an event type and an app.

    Attributes:
        failures: How many of the next events get a 500, and have no effect.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.on: dict[tuple[str, str], Callable[[], object]] = {}
        self.received: list[tuple[float, dict[str, Any]]] = []
        self.failures = 0
        self.locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)

    def events(self, app: str) -> list[str]:
        """Return the types of an app's events so far."""
        return [event["type"] for _, event in self.received if event["data"]["app_id"] == app]


class _Handler(BaseHTTPRequestHandler):
    server: Backend

    def do_POST(self) -> None:
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        backend, app = self.server, event["data"]["app_id"]
        fails = backend.failures > 0
        backend.failures -= fails
        self.send_response(500 if fails else 204)
        self.send_header("Content-Length", "0")
        self.end_headers()
        if not fails:
            backend.received.append((time.monotonic(), event))
            with backend.locks[app]:
                backend.on.get((event["type"], app), lambda: None)()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running_backend(gateway: Gateway) -> Iterator[Backend]:
    """Run a backend that the gateways send the events of apps to."""
    with Backend() as backend:
        threading.Thread(target=backend.serve_forever, args=(0.02,), daemon=True).start()
        webhook = {"url": f"http://127.0.0.1:{backend.server_port}/", "events": ["app"]}
        status, body = gateway.internal("/api/v3/webhooks", "POST", webhook)
        assert status == 201, body
        try:
            yield backend
        finally:
            backend.shutdown()


def read_app(gateway: Gateway, app: str) -> dict[str, Any]:
    status, body = gateway.internal(f"/api/v3/apps/{app}")
    assert status == 200, body
    resource: dict[str, Any] = json.loads(body)
    return resource


def wait_for_state(gateway: Gateway, app: str, state: str) -> dict[str, Any]:
    """Wait until an app's status has this state, and return the status."""
    wait_until(
        lambda: read_app(gateway, app)["status"]["state"] == state,
        description=lambda: read_app(gateway, app)["status"],
    )
    status: dict[str, Any] = read_app(gateway, app)["status"]
    return status
