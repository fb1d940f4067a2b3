"""Real multi-tenant gateways, remote gateways, and a bundle source that serves any file."""

import http.client
import json
import threading
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.support.api import issuer as issuing
from tests.support.gateways.gateway import Cluster, Gateway, identity_of, seed_file, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.shared_state import read_values

SIGNER = identity_of("the cluster")


@dataclass(frozen=True)
class PlatformResponse:
    """An API response, without the headers that vary between requests."""

    status: int
    body: Any
    headers: Mapping[str, str]

    @property
    def outcome(self) -> tuple[int, str]:
        """The status and the error reason."""
        return self.status, self.body["error"]["reason"] if self.status >= 400 else ""


class GatewayApi:
    """Calls the API of a running gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway

    def call(
        self,
        method: str,
        path: str,
        body: object = None,
        token: str = "",
        headers: Mapping[str, str] = {},
    ) -> PlatformResponse:
        """Call a path under /api/v3, as a platform service by default."""
        request_headers = {
            "Authorization": f"Bearer {token or issuing.token()}",
            "X-Request-Id": "same",
        }
        request_headers |= {"Content-Type": "application/json", **headers}
        port = self.gateway.internal_port
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT + 60)
        try:
            target = path if path.startswith("/") else f"/api/v3/{path}"
            connection.request(
                method, target, None if body is None else json.dumps(body), request_headers
            )
            response = connection.getresponse()
            kind = response.headers.get_content_type()
            data = response.read()
        finally:
            connection.close()
        stable_headers = {
            n: v for n, v in response.getheaders() if n != "Date" and "RateLimit" not in n
        }
        return PlatformResponse(
            response.status, json.loads(data) if kind.endswith("json") else data, stable_headers
        )

    def call_ok(self, method: str, path: str, body: object = None, token: str = "") -> Any:
        """Make a call that must succeed, and return its body."""
        response = self.call(method, path, body, token)
        assert response.status < 300, response.body
        return response.body


class Platform(GatewayApi):
    """A gateway with shared state, a bundle signing key and an encryption key."""

    def __init__(self, cluster: Cluster, **changes: Any) -> None:
        self.cluster = cluster
        self.folder = cluster.nats.folder
        self.encryption = {"key_file": str(seed_file(self.folder / "vault.seed", "the vault"))}
        self.settings = issuing.settings(self.folder) | {
            "identity": {"seed_file": str(seed_file(self.folder / "cluster.seed", "the cluster"))},
            "encryption": self.encryption,
            **changes,
        }
        self.settings["auth"]["trusted_terminators"] = ["127.0.0.1/32"]
        super().__init__(cluster.gateway(self.settings))
        self.url = f"http://127.0.0.1:{self.gateway.internal_port}"

    def row(self, name: str) -> dict[str, Any]:
        """Return a gateway together with its `config`, or an empty dict if it has no report."""
        rows = self.call_ok("GET", "gateways")["gateways"]
        return next(
            (row | row["config"] for row in rows if row["gateway"] == name and row["config"]), {}
        )

    def stored_values(self) -> dict[str, bytes]:
        """Return the shared state as NATS stores it."""
        return read_values(self.cluster.nats.port, self.cluster.bucket_of(self.gateway).name)

    def bundle(self, name: str, token: str) -> bytes:
        """Fetch a remote gateway's bundle with its token."""
        return bytes(self.call_ok("GET", f"gateways/{name}/bundle", token=token))

    def bundle_of(self, remote: Gateway) -> bytes:
        """Fetch the bundle that a remote gateway would get now."""
        name = tomllib.loads(remote.config.read_text())["gateway"]
        return self.bundle(name, (remote.folder / "token").read_text().strip())

    def remote_gateway(self, name: str, tenant: str, *urls: str, **changes: Any) -> Gateway:
        """Register a remote gateway and return it without starting it."""
        registration = self.call_ok("PUT", f"gateways/{name}", {"tenants": [tenant]})
        return make_remote_gateway(self.cluster, registration, [*urls] or [self.url], **changes)


def make_remote_gateway(
    cluster: Cluster, registration: Mapping[str, str], urls: list[str], **changes: Any
) -> Gateway:
    """Create a remote gateway. Its directory contains `token` and `state`."""
    state = {
        "sources": urls,
        "public_keys": [registration["key"]],
        "token_file": "token",
        "dir": "state",
        "bucket": None,
    }
    # A remote gateway is not a machine of the installation, so it has none of the shared keys.
    changes = {
        **dict.fromkeys(("identity", "encryption", "peers", "dns")),
        **changes,
        "listen": {"peers": None, **changes.get("listen", {})},
    }
    gateway = Gateway(cluster, {"gateway": registration["gateway"], "state": state, **changes})
    (gateway.folder / "token").touch(0o600)
    (gateway.folder / "token").write_text(f"{registration['token']}\n")
    return gateway


@contextmanager
def run_platform(
    cluster_id: str = "c1", nats: Nats | None = None, **changes: Any
) -> Iterator[Platform]:
    """Run a platform with its own NATS server."""
    nats = (nats or Nats(jetstream=True)).start()
    cluster = Cluster(cluster_id, nats)
    try:
        yield Platform(cluster, **changes)
    finally:
        cluster.stop()
        nats.stop()


class FileSource(ThreadingHTTPServer):
    """Serves bundles to a remote gateway, and forwards its reports to `platform`, if any."""

    def __init__(self, platform: Platform | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _SourceHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.platform = platform
        self.offer: tuple[bytes, int] | None = None
        self.report: dict[str, Any] = {}
        self._offers = 1 << 40
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def verdict(self, data: bytes) -> str | None:
        """Offer a bundle to a gateway that is not live. Return the rejection reason, if any."""
        self._offers += 1
        self.report = {}
        self.offer = (data, self._offers)
        verdicts: list[str | None] = []

        def has_verdict() -> object:
            state = self.report.get("state") or {"refused": [], "version": ""}
            rejected = state["refused"]
            if state["version"] and state["version"].encode() in data and not rejected:
                verdicts.append(None)
            verdicts.extend(
                rejection["reason"]
                for rejection in rejected
                if rejection["generation"] == self._offers
                or rejection["reason"] == "missing_plugin"
            )
            return verdicts

        wait_until(has_verdict, description=lambda: self.report)
        self.offer = None
        return verdicts[0]

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: object) -> None:
        """Ignore errors, because a gateway may be killed in the middle of a request."""


class _SourceHandler(BaseHTTPRequestHandler):
    server: FileSource

    def do_GET(self) -> None:
        data, generation = self.server.offer or (b"", 0)
        self.send_response(200 if generation else 503)
        self.send_header("Smartgw-Generation", str(generation))
        self.end_headers()
        self.wfile.write(data)

    def do_POST(self) -> None:
        report = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.server.platform is not None:
            token = self.headers["Authorization"].split()[1]
            self.server.platform.call("POST", self.path, report, token)
        self.server.report = report
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass
