"""Clusters whose apps have routing rules, and the upstream servers those rules refer to."""

import hashlib
import json
import ssl
import time
from base64 import b64encode
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from smartgw_certs.local import LocalCa, new_local_ca
from tests.support.apps.upstreams import Connection, Script, Upstream, serve
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until

URL_HOSTNAME = "localhost"
"""The only hostname that every machine can resolve."""


class RulesFederation(Federation):
    """Clusters with shared state. `ca` issues certificates for URL upstreams."""

    def __init__(self, folder: Path, ids: Sequence[str] = ("c1", "c2"), **upstream: object) -> None:
        """`upstream` overrides settings in the [upstream] section."""
        self.ca = new_local_ca("tests of addresses", URL_HOSTNAME, time.time())
        self._marker_ids = count()
        settings = {"upstream": {"tls_ca": self.ca.root.decode(), **upstream}}
        super().__init__(folder, ids, settings=settings)
        self.grant("acme", "127.0.0.0/8")

    def grant(self, tenant: str, *networks: str) -> None:
        """Set the networks that a tenant's URLs may reach, and wait for all gateways."""
        path = f"/api/v3/tenants/{tenant}?wait=30"
        status, answer = self.gateways["c1"].internal(path, "PUT", {"networks": networks})
        assert status in (200, 201), answer

    def put(self, path: str, body: object) -> None:
        """Write an app's record or its rules."""
        query = "?force=true" if isinstance(body, dict) and "tenant" in body else ""
        status, answer = self.gateways["c1"].internal(f"/api/v3/apps/{path}{query}", "PUT", body)
        assert status in (200, 201), answer

    def set_rules(self, app: str, rules: dict[str, Any], **record: object) -> None:
        """Set an app's rules and wait until all clusters have applied them."""
        self.put(app, {"tenant": "acme", **record})
        hostname = self.hostname(str(record.get("label", app)))
        marker = f"rules-{next(self._marker_ids)}"
        marker_route = {"name": marker, "match": [{"path": f"/{marker}"}]}
        self.put(f"{app}/rules", {**rules, "routes": [*rules["routes"], marker_route]})

        def has_applied(gateway: Gateway) -> bool:
            route_name = explain_request(gateway, hostname, f"/{marker}")["route"]
            return route_name is not None and route_name["name"] == marker

        for gateway in self.gateways.values():
            wait_until(
                lambda gateway=gateway: has_applied(gateway),  # type: ignore[misc]
                description="the rules to be applied",
            )

    def app_with_upstream(self, upstream: dict[str, Any], **route: object) -> str:
        """Create an app that sends all requests to this upstream, and return its hostname."""
        app = self.app("c1")
        rules = {"routes": [{"name": "all", "to": "far", **route}], "upstreams": {"far": upstream}}
        self.set_rules(app, rules)
        return self.hostname(app)


def explain_request(gateway: Gateway, hostname: str, path: str = "/") -> dict[str, Any]:
    """Return the gateway's explanation of how it would handle a request."""
    query = urlencode({"host": hostname, "path": path})
    status, body = gateway.internal(f"/api/v3/explain?{query}")
    assert status == 200, body
    route_name: dict[str, Any] = json.loads(body)
    return route_name


class TlsServer:
    """A TLS server on `localhost` with a certificate for `name`."""

    def __init__(self, folder: Path, ca: LocalCa, name: str = URL_HOSTNAME, now: float = 0) -> None:
        chain, key = ca.sign([name], now or time.time())
        file = folder / "server.pem"
        file.write_bytes(key + chain)
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(file)
        self.upstream = Upstream(self._over_tls(serve))
        self.url = f"https://{URL_HOSTNAME}:{self.upstream.port}"
        self.key = public_key_pin(chain)

    def _over_tls(self, script: Script) -> Script:
        def run(connection: Connection) -> None:
            connection.socket = self.context.wrap_socket(connection.socket, server_side=True)
            script(connection)

        return run


def public_key_pin(chain: bytes) -> str:
    """Return the hash of a certificate's public key, in the format that rules use."""
    key = x509.load_pem_x509_certificate(chain).public_key()
    der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return f"sha256//{b64encode(hashlib.sha256(der).digest()).decode()}"
