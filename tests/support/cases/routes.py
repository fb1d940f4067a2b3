"""Runs routing cases through a real gateway.

Addresses in `urls` are replaced with a local test server.
"""

import json
import ssl
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from smartgw_certs.local import new_local_ca
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.cases.files import Outcome, lines
from tests.support.clients.raw_http import RawResponse
from tests.support.clients.tls import TlsDownstream
from tests.support.gateways.gateway import Cluster, Config, Gateway, wait_until
from tests.support.processes.process_logs import read_json_log
from tests.support.processes.servers import Nats, free_port

APP, OTHER = "shop", "checkout"
BASE = "smart-app.example"
VERSIONS = ("v1", "v2", "v3")
CALLER = "X-Caller"
"""The header that identifies callers for weighted routes."""
NAMES = (BASE, f"*.{BASE}", "*.shop.example")


def echo(connection: Connection) -> None:
    """Respond to each request with its target and Host header."""
    while True:
        request = connection.request()
        echoed = {"target": request.raw_target.decode("latin-1"), "host": request.header("host")}
        connection.reply(b"", "200 OK", f"X-Got: {json.dumps(echoed)}")


class RouteGateway:
    """A gateway with the apps of the cases, and a server for addresses in `urls`."""

    def __init__(self, hostnames: Sequence[str], folder: Path) -> None:
        self.nats = Nats(jetstream=True).start()
        self.cluster = Cluster(nats=self.nats)
        self.url_upstream = Upstream(echo)
        self.log = folder / "access.log"
        self.tls_port = free_port()
        self.authorities: dict[str, str] = {}
        self._sent = 0
        self.gateway: Gateway = self.cluster.gateway(self._settings(folder))
        app = {"hostnames": [*hostnames], "sticky": {"header": CALLER}}
        for app_id, app_fields in ((APP, app), (OTHER, {})):
            status, body = self.gateway.internal(f"/api/v3/apps/{app_id}", "PUT", app_fields)
            assert status == 201, body
        for version in VERSIONS:
            self.cluster.host(echo, APP, version=version)
        self.cluster.host(echo, OTHER)

    def _settings(self, folder: Path) -> Config:
        chain, key = new_local_ca("route cases", "example", time.time()).sign(NAMES, time.time())
        files = {"certificate": folder / "site.pem", "key": folder / "site.key"}
        for path, content in zip(files.values(), (chain, key), strict=True):
            path.touch(mode=0o600)
            path.write_bytes(content)
        return {
            "base_domains": [BASE],
            "listen": {"https": [f"127.0.0.1:{self.tls_port}"]},
            "certs": {"files": [{k: str(path) for k, path in files.items()}], "redirect": False},
            "log": {"access": str(self.log)},
        }

    def stop(self) -> None:
        """Stop the gateway and all servers."""
        self.cluster.stop()
        self.url_upstream.close()
        self.nats.stop()

    def write(self, rules: Mapping[str, Any]) -> tuple[int, dict[str, Any]]:
        """Apply rules, replacing upstream addresses with the local test server."""
        local_address = f"127.0.0.1:{self.url_upstream.port}"
        text = json.dumps(rules)
        for upstream in (rules.get("upstreams") or {}).values():
            for url in upstream.get("urls", ()) if isinstance(upstream, dict) else ():
                parts = urlsplit(url)
                if parts.scheme == "https" and "@" not in parts.netloc:
                    text = text.replace(f"https://{parts.netloc}", f"http://{local_address}")
                    self.authorities[local_address] = parts.netloc
        # The cases are independent, so each may remove the guards of the one before it.
        path = f"/api/v3/apps/{APP}/rules?force=true"
        status, body = self.gateway.internal(path, "PUT", json.loads(text))
        return status, json.loads(body)

    def request(self, case: Mapping[str, Any]) -> tuple[str, RawResponse]:
        """Send the request of a case and return its ID and the response."""
        self._sent += 1
        request_id = f"case-{self._sent}"
        headers = [f"{name}: {value}" for name, value in case.get("headers", ())]
        headers.append(f"X-Request-Id: {request_id}")
        wanted = case["host"], case["target"], case["method"]
        if "sni" not in case:
            return request_id, self.gateway.request(*wanted, *headers)
        host, target, method = wanted
        head = "\r\n".join((f"{method} {target} HTTP/1.1", f"Host: {host}", *headers))
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with TlsDownstream(("127.0.0.1", self.tls_port), case["sni"], context=context) as client:
            client.send(head.encode("latin1"), b"\r\n\r\n")
            return request_id, client.read_response(method)

    def log_entries(self, ids: Sequence[str]) -> dict[str, dict[str, Any]]:
        """Wait for the access log entries of these requests and return them by request ID."""
        entries_by_id: dict[str, dict[str, Any]] = {}

        def is_logged() -> bool:
            entries = read_json_log(self.log)
            entries_by_id.update((entry["request_id"], entry) for entry in entries)
            return all(request_id in entries_by_id for request_id in ids)

        wait_until(is_logged, description="the access log")
        return entries_by_id


def run(check: Callable[[RouteGateway, Path], Iterator[Outcome]], file: Path) -> Iterator[Outcome]:
    """Check a file of cases on a gateway that serves all hostnames used in its folder."""
    names = {
        case["host"].lower().partition(":")[0].removesuffix(".")
        for requests_file in file.parent.glob("requests*.jsonl")
        for case in lines(requests_file)
    }
    others = sorted(name for name in names if not name.endswith(f".{BASE}"))
    with tempfile.TemporaryDirectory(prefix="smartgw-routes-") as folder:
        gateway = RouteGateway(others, Path(folder))
        try:
            yield from check(gateway, file)
        finally:
            gateway.stop()


def requests(gateway: RouteGateway, file: Path) -> Iterator[Outcome]:
    """Which route a request matches, and what its upstream receives."""
    tables = json.loads(file.with_name("tables.json").read_text())
    responses: list[tuple[dict[str, Any], str, RawResponse]] = []
    table = None
    for case in lines(file):
        if case["table"] != table:
            table = case["table"]
            rules = {name: value for name, value in tables[table].items() if name != "app_id"}
            status, body = gateway.write(rules)
            assert status in (200, 201), f"{table}: {body}"
        responses.append((case, *gateway.request(case)))
    log = gateway.log_entries([request_id for _, request_id, _ in responses])
    for case, request_id, response in responses:
        actual = outcome(gateway, response, log[request_id])
        yield (
            json.dumps(case),
            case["expect"],
            {name: actual.get(name) for name in case["expect"]},
        )


def outcome(
    gateway: RouteGateway, response: RawResponse, line: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the outcome of a request in the format of the case files."""
    entries_by_id: dict[str, Any] = {"route": line["route"], "status": response.status}
    if actual := response.header("x-got"):
        echoed = json.loads(actual)
        entries_by_id |= {**echoed, "host": gateway.authorities.get(echoed["host"], echoed["host"])}
    names = {"reason": line["reason"], "allow": response.header("allow")}
    return {**entries_by_id, **names, "location": response.header("location")}


def writes(gateway: RouteGateway, file: Path) -> Iterator[Outcome]:
    """The location of errors in rules, and which routes are unreachable."""
    for case in lines(file):
        status, body = gateway.write(case["rules"])
        if status == 400:
            at, wanted = body["error"]["pointer"], case["at"]
            yield json.dumps(case), wanted, wanted if at.startswith(wanted or "no fault") else at
        else:
            hidden = {
                advice["route"]: advice["hidden_by"]
                for advice in body["advice"]
                if advice["hidden_by"]
            }
            expected = {"rejected at": case["at"], "hidden routes": case.get("hidden")}
            yield json.dumps(case), expected, {"rejected at": None, "hidden routes": hidden}


def splits(gateway: RouteGateway, file: Path) -> Iterator[Outcome]:
    """Which upstream a caller is assigned to."""
    weights, sent_requests = None, []
    for case in lines(file):
        if case["to"] != weights:
            weights = case["to"]
            host_upstream: dict[str, object] = {"hosts": {}}
            upstreams = {name: host_upstream for name in weights if name != "hosts"}
            routes = [{"name": case["route"], "to": weights}]
            status, body = gateway.write({"routes": routes, "upstreams": upstreams})
            assert status in (200, 201), body
        headers = [[CALLER, case["caller"]]]
        request = {"method": "GET", "host": f"{APP}.{BASE}", "target": "/", "headers": headers}
        sent_requests.append((case, gateway.request(request)[0]))
    log = gateway.log_entries([request_id for _, request_id in sent_requests])
    for case, request_id in sent_requests:
        yield json.dumps(case), case["upstream"], log[request_id]["upstream"]
