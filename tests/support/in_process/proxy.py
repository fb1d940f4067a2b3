"""The real request path without sockets, for admission tests."""

import asyncio
import json
import time
from collections.abc import Mapping
from typing import Any, cast

import pytest

from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.records import register
from smartgw.features.models.data.extension import Metering
from smartgw.proxy.app_rules import with_compiled_rules
from smartgw.proxy.auth.api_keys import ApiKey, api_key_digest, format_api_key
from smartgw.proxy.proxy import Proxy
from smartgw.routing.table import AppUpdate, DomainUpdate, HostUpdate, RoutingTable
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.transport.client_address import ClientAddress, ForwardedHeaders, ForwardVerifier
from smartgw.transport.exchange import Downstream, Exchange
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import HeadLimits, parse_request
from tests.support.cases.models import SETTINGS, Client, IdleHost
from tests.support.gateways.gateway import identity_of

ADMITTED = "admitted"
"""The outcome of a request that reached a host."""


class Clock:
    """Freezes `time.time`, and lets a test advance both it and `time.monotonic`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = float(int(time.time()))
        self._skipped = 0.0
        monotonic = time.monotonic
        monkeypatch.setattr(time, "time", lambda: self.now)
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + self._skipped)

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self._skipped += seconds


class RecordingHost(IdleHost):
    """A host that records the requests it is offered, and never responds."""

    def __init__(self) -> None:
        super().__init__(full=False)
        self.received: list[Exchange] = []

    def acquire(self, exchange: Exchange) -> None:
        self.received.append(exchange)


class InProcessProxy:
    """A `Proxy` whose apps are served at `APP.apps.example`. Needs a running event loop."""

    def __init__(self, **settings: Any) -> None:
        loop = asyncio.get_running_loop()
        self.settings = Settings.model_validate(SETTINGS | settings)
        counters = Counters()
        pools = Pools(self.settings, loop, DeadlineChecker(loop, 1.0), HeadLimits(), lambda _: None)
        pools.pool_for = lambda host: self.host  # type: ignore[method-assign,assignment,return-value]
        self.proxy = Proxy(self.settings, pools, counters, None)
        self.calls = Metering(self.proxy, self.settings, random_key=bytes(32)).calls
        self.calls.gate.open()
        self.authenticator = self.proxy.filters.callers
        self.host = RecordingHost()
        self.verifier = ForwardVerifier(loop, counters, lambda _: None)
        self._table = RoutingTable(self.settings.base_domains, ())
        self._table.set_complete(complete=True)

    def put_app(
        self,
        app_id: str,
        tenant: str | None = None,
        rules: object = None,
        fields: Mapping[str, Any] | None = None,
        **terms: Any,
    ) -> None:
        """Register or replace an app that has one host. `fields` are those of its record."""
        app = register(
            app_id=app_id, tenant=tenant, access=read_access_config(terms), **(fields or {})
        )
        document = None if rules is None else json.dumps(rules).encode()
        update = AppUpdate(app_id, app_id.encode(), (), app.routing_config, document, tenant or "")
        self._table.register([with_compiled_rules(update)], ())
        self._table.publish()
        self.put_host(app_id)

    def put_host(self, app_id: str, *, routed: bool = True, one_spelling: bool = False) -> None:
        """Replace an app's host. Requests wait for one that is no longer `routed`."""
        key = identity_of(app_id).public_key
        host = HostUpdate(
            app_id,
            "http://127.0.0.1:1",
            key,
            (app_id,),
            100,
            routed=routed,
            one_spelling=one_spelling,
        )
        restarts = self.proxy.targets.waiter.restarts
        restarts.hosts_of = self._table.hosts_of
        restarts.host_changed(self._table.entry(app_id), host, asyncio.get_running_loop().time())
        self.proxy.targets.snapshot = self._table.apply((host,), ())

    def put_update(self, update: AppUpdate | DomainUpdate) -> None:
        """Apply an update from the shared state. The app keeps its hosts."""
        self._table.register([update], ())
        self.proxy.targets.snapshot = self._table.publish()

    def put_key(self, name: str, *apps: str, secret: str = "x", **fields: Any) -> str:
        """Create or replace an API key, and return its text."""
        key_id = key_id_of(name)
        text = format_api_key(key_id, secret * 32)
        self.authenticator.update_keys(
            {key_id: ApiKey(key_id, api_key_digest(text), apps, **fields)}
        )
        return text

    def exchange(
        self,
        app_id: str,
        headers: Mapping[str, str] | None = None,
        *,
        request: str = "GET /",
        client: str = "192.0.2.1",
        inside: bool = False,
        body: bool = False,
        hostname: str = "",
    ) -> Exchange:
        """Build a request without passing it to the proxy. With `body`, it has not ended yet."""
        address = ClientAddress(ForwardedHeaders("c1", ()), self.verifier, b"http", client)
        address.private = inside
        lines = [f"{request} HTTP/1.1", "Host: " + (hostname or f"{app_id}.apps.example")]
        lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
        head = parse_request("\r\n".join(lines).encode(), self.proxy.request_names, HeadLimits())
        now = asyncio.get_running_loop().time()
        exchange = Exchange(cast("Downstream", Client(address)), head, now, 30.0)
        if not body:
            exchange.end_request()
        return exchange

    async def outcome(self, exchange: Exchange) -> str:
        """Wait for an accepted request. Return `ADMITTED`, or the reason of the error response."""
        client = cast("Client", exchange.downstream)
        for _ in range(1_000):
            if exchange in self.host.received:
                return ADMITTED
            if client.status:
                return str(json.loads(client.body)["error"]["reason"])
            await asyncio.sleep(0)
        raise AssertionError("the request was neither admitted nor refused")

    async def send(
        self, app_id: str, headers: Mapping[str, str] | None = None, **options: Any
    ) -> str:
        """Send a request, and return its outcome. See `exchange` for the options."""
        exchange = self.exchange(app_id, headers, **options)
        self.proxy.accept(exchange)
        return await self.outcome(exchange)


def key_id_of(name: str) -> str:
    """Return the id of the key that `put_key` creates for a name."""
    return name.ljust(12, "0")


def bearer(credential: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {credential}"}
