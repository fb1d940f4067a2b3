"""A gateway whose apps have budgets and are served by the demo model."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

from smartgw.cli.demo.model import MODELS, respond
from tests.support.apps.upstreams import Connection, Request, Script, per_request
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Gateway,
    Host,
    wait_for_log_entries,
    wait_until,
)
from tests.support.processes.process_logs import read_json_log
from tests.support.processes.servers import Nats
from tests.support.samples.catalogs import open_if_catalog

CHAT = "/v1/chat/completions"


def model(connection: Connection, request: Request) -> None:
    """Respond like the demo model, sending a stream one event at a time."""
    connection.read_body(request)
    if request.method == "GET":
        connection.reply(json.dumps(MODELS).encode(), "200 OK", "Content-Type: application/json")
        return
    operation = request.raw_target.decode().partition("?")[0].removeprefix("/v1/")
    model_response = respond(operation, json.loads(request.body or b"{}"))
    if len(model_response.parts) == 1:
        connection.reply(
            model_response.parts[0],
            f"{model_response.status} OK",
            f"Content-Type: {model_response.media_type}",
        )
        return
    stream(connection, model_response.parts)


def stream(connection: Connection, events: Iterable[bytes], *, complete: bool = True) -> None:
    """Send events as chunks, one write per event."""
    connection.send(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
    for event in events:
        connection.send(b"%x\r\n%b\r\n" % (len(event), event))
    if complete:
        connection.send(b"0\r\n\r\n")


class BudgetGateway:
    """A gateway with shared state and a readable access log."""

    def __init__(self, folder: Path, changes: Config | None = None) -> None:
        self.nats = Nats(jetstream=True).start()
        self.cluster = Cluster(nats=self.nats)
        self.log = folder / "access.log"
        settings = {"log": {"access": str(self.log)}, **(changes or {})}
        self.gateway: Gateway = self.cluster.gateway(settings)
        self._gateways = [self.gateway]
        self._sent = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.cluster.stop()
        self.nats.stop()

    def add_gateway(self, settings: Config) -> None:
        """Start another gateway, for which `put` also waits."""
        self._gateways.append(self.cluster.gateway(settings))

    def app(self, script: Script | None = None, **record: Any) -> Host:
        """Create an app (an LLM app by default) and return its host."""
        host = self.cluster.host(per_request(model) if script is None else script)
        self.put(host.app, **{"protocol": "llm", **record})
        return host

    def put(self, app: str, query: str = "", **record: Any) -> None:
        """Write an app's record and wait until the gateways have applied it."""
        marker = self.cluster.new_app("mark")
        app_fields = {**open_if_catalog(record), "hostnames": [f"{marker}.example"]}
        status, body = self.gateway.internal(f"/api/v3/apps/{app}{query}", "PUT", app_fields)
        assert status in (200, 201), body
        path = f"/api/v3/explain?host={marker}.example"

        def is_applied() -> bool:
            return all(
                json.loads(gateway.internal(path)[1])["app_id"] == app for gateway in self._gateways
            )

        wait_until(is_applied, description="the record to be applied")

    def call(
        self, host: Host, body: object, path: str = CHAT, *headers: str, method: str = "POST"
    ) -> RawResponse:
        """Send a model call. `body` is bytes or a value to encode as JSON."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        return self.gateway.request(host.hostname, path, method, *headers, body=data)

    def log_entries_for(self, *responses: RawResponse) -> list[dict[str, Any]]:
        """Wait for the access log entries of these responses and return them."""
        ids = [response.header("x-request-id") for response in responses]
        entries_by_id: dict[str, dict[str, Any]] = {}

        def is_logged() -> bool:
            lines = read_json_log(self.log)
            entries_by_id.update({line["request_id"]: line for line in lines})
            return all(name in entries_by_id for name in ids)

        wait_until(is_logged, description="the access log")
        return [entries_by_id[name] for name in ids]

    def entries(self, app: str, count: int) -> list[dict[str, Any]]:
        """Wait for `count` access log entries of an app and return them."""
        return wait_for_log_entries(self.log, count, app_id=app)

    def remaining(self, host: Host, name: str = "caller-units") -> int:
        """Return the remaining budget as reported by `smartgw explain`."""
        query = f"host={host.hostname}&method=POST&path={CHAT}&client=127.0.0.1"
        found = json.loads(self.gateway.internal(f"/api/v3/explain?{query}")[1])
        budgets = {budget["name"]: budget["remaining"] for budget in found["cost"]["budgets"]}
        return int(budgets[name])

    def start_call(self, host: Host, body: object, client: Downstream) -> None:
        """Send a call on the given connection without reading the response."""
        data = json.dumps(body).encode()
        head = f"POST {CHAT} HTTP/1.1\r\nHost: {host.app}.{BASE_DOMAIN}\r\n"
        client.send(head.encode(), b"Content-Length: %d\r\n\r\n" % len(data), data)


def remaining_budget(response: RawResponse, name: str) -> int:
    """Return the remaining budget from a response's RateLimit header."""
    for item in response.header("ratelimit").split(", "):
        item_name, rest, _ = item.split(";")
        if item_name == f'"{name}"':
            return int(rest.removeprefix("r="))
    raise AssertionError(f"no {name} in {response.header('ratelimit')}")
