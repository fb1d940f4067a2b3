"""Runs catalog calls through the data path without sockets, to see where they are routed.

The cases of `tests.support.cases.tunnels` describe the apps, catalogs and keys. The routing logic
is real, and the fake hosts only report whether they are full.
"""

import asyncio
import json
from collections.abc import Mapping
from typing import Any, cast

from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.records import register
from smartgw.features.models.data.extension import Metering
from smartgw.proxy.auth.api_keys import ApiKey, api_key_digest, format_api_key
from smartgw.proxy.proxy import Proxy
from smartgw.routing.table import AppUpdate, HostUpdate, RoutingTable
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.transport.client_address import ClientAddress, ForwardedHeaders, ForwardVerifier
from smartgw.transport.exchange import ConnectionPool, Downstream, Exchange
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import HeadLimits, parse_request
from tests.support.gateways.gateway import identity_of

SETTINGS = {
    "cluster": "c1",
    "base_domains": ["apps.example"],
    "host_networks": ["127.0.0.0/8"],
    "upstream": {"restart_timeout": 0},
}


class IdleHost(ConnectionPool):
    """A host that holds requests without responding, unless it is full."""

    def __init__(self, *, full: bool) -> None:
        super().__init__("host")
        self.full = full
        self.weight = 100
        self.suspect = False
        self.last_error = ""

    def is_ejected(self) -> bool:
        return False

    def is_busy(self) -> bool:
        return self.full

    def acquire(self, exchange: Exchange) -> None:
        return None

    def withdraw(self, exchange: Exchange) -> None: ...

    def done(self, exchange: Exchange) -> None:
        self.outstanding -= 1


class Client:
    """The client of one call, which records the response."""

    def __init__(self, address: ClientAddress) -> None:
        self.client_address = address
        self.status = 0
        self.body = b""

    def await_head(self) -> None: ...

    def resume_reading(self) -> None: ...

    def reset(self) -> None: ...

    def send_head(
        self, exchange: Exchange, status: int, _: bytes, lines: object, length: int, *args: object
    ) -> None:
        self.status = status
        self.body = cast("bytes", args[0])


class Catalogs:
    """The data path of a gateway with the apps of `catalogues.json`."""

    def __init__(self, description: Mapping[str, Any]) -> None:
        loop = asyncio.get_running_loop()
        settings, counters = Settings.model_validate(SETTINGS), Counters()
        pools = Pools(settings, loop, DeadlineChecker(loop, 1.0), HeadLimits(), lambda _: None)
        hosts: dict[str, Any] = {}
        pools.pool_for = lambda host: hosts[host.host_id]  # type: ignore[method-assign]
        self._path = Proxy(settings, pools, counters, None)
        Metering(self._path, settings, random_key=bytes(32)).calls.gate.open()
        self._verifier = ForwardVerifier(loop, counters, lambda _: None)
        self._keys: dict[str, str] = {}
        table = RoutingTable(settings.base_domains, ())
        updates = [
            *(self._app(app, spec["state"], {}) for app, spec in description["apps"].items()),
            *(self._catalog(app, spec) for app, spec in description["catalogues"].items()),
        ]
        table.register(updates, ())
        table.publish()
        table.set_complete(complete=True)
        for app, spec in description["apps"].items():
            for number in range(spec["healthy"]):
                name = f"{app}-{number}"
                hosts[name] = IdleHost(full=spec["full"])
                key = identity_of(name).public_key
                host = HostUpdate(name, "http://127.0.0.1:1", key, (app,), 100, routed=True)
                table.apply((host,), ())
        self._path.targets.snapshot = table.snapshot

    def _app(self, app_id: str, state: str, access: Mapping[str, Any], *names: str) -> AppUpdate:
        app = register(app_id=app_id, state=state, access=read_access_config(access))
        return AppUpdate(app_id, None, tuple(name.encode() for name in names), app.routing_config)

    def _catalog(self, app_id: str, spec: Mapping[str, Any]) -> AppUpdate:
        for name in spec["keys"]:
            key_id = name.replace("-", "")[:12].ljust(12, "0")
            self._keys[name] = text = format_api_key(key_id, "x" * 32)
            key = ApiKey(key_id, api_key_digest(text), (app_id,))
            self._path.filters.callers.update_keys({key_id: key})
        access = {"callers": spec["callers"], "catalog": {"models": spec["models"]}}
        return self._app(app_id, spec["state"], access, spec["hostname"])

    def call(self, case: Mapping[str, Any]) -> dict[str, Any]:
        """Return the deployment that a call reaches, or its error response."""
        address = ClientAddress(ForwardedHeaders("c1", ()), self._verifier, b"http", "192.0.2.1")
        address.private = case["listener"] == "trusted"
        body = json.dumps({"model": case["model"], "messages": []}).encode()
        lines = [
            "POST /v1/chat/completions HTTP/1.1",
            f"Host: {case['hostname']}",
            f"Content-Length: {len(body)}",
        ]
        if case["key"] is not None:
            lines.append(f"Authorization: Bearer {self._keys.get(case['key'], case['key'])}")
        head = "\r\n".join(lines).encode()
        request = parse_request(head, self._path.request_names, HeadLimits())
        client = Client(address)
        now = asyncio.get_running_loop().time()
        exchange = Exchange(cast("Downstream", client), request, now, 30.0)
        exchange.buffer_body(body)
        exchange.received = len(body)
        exchange.end_request()
        self._path.accept(exchange)
        if client.status:
            error = json.loads(client.body)["error"]
            return {"status": client.status, "reason": error["reason"], "code": error["code"]}
        assert exchange.routed is not None
        assert exchange.routed.deployed is not None
        self._path.downstream_lost(exchange)
        return {"deployment": exchange.routed.deployed.deployment_id}
