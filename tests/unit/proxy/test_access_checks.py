"""Each check of access on the request path, with a request that only that check refuses."""

from typing import Any

import pytest

from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.consumer import Consumer, ConsumerKind
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.wellknown import PROBE_PATH
from smartgw.telemetry.labels import TokenKind
from tests.support.in_process.proxy import ADMITTED, InProcessProxy, key_id_of

INTERNAL = {"exposure": "internal"}
KEYS = {"callers": ["keys"]}
OFFICE = [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]
KEY = Consumer(ConsumerKind.KEY, key_id_of("ci"))
BY_ROUTE = {"hosts": HostSubset()}
TO_SHOP = {"routes": [{"name": "all", "to": "shop"}], "upstreams": {"shop": {"app": "shop"}}}


@pytest.mark.parametrize(
    ("app", "token", "expected"),
    [
        ({}, {}, ADMITTED),
        (INTERNAL, {}, "no_upstream"),
        (INTERNAL, {"hosts": HostSubset(version=(b"2",))}, "no_upstream"),
        (INTERNAL, BY_ROUTE, ADMITTED),
        (INTERNAL, {"inside": True}, ADMITTED),
        (INTERNAL | KEYS, BY_ROUTE, ADMITTED),
        (KEYS, {}, "unauthorized"),
        (KEYS, BY_ROUTE, "unauthorized"),
        (KEYS, {"inside": True}, ADMITTED),
        (KEYS, {"consumer": KEY}, ADMITTED),
        (KEYS, {"consumer": KEY} | BY_ROUTE, ADMITTED),
        (KEYS, {"consumer": Consumer(ConsumerKind.KEY, key_id_of("gone"))}, "unauthorized"),
        (KEYS, {"consumer": Consumer(ConsumerKind.KEY, key_id_of("old"))}, "credential_revoked"),
        (KEYS, {"consumer": Consumer(ConsumerKind.SESSION, "s", "issuer")}, "not_allowed"),
    ],
)
async def test_a_forwarded_request(
    app: dict[str, Any], token: dict[str, Any], expected: str
) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", **app)
    gateway.put_key("ci", "shop")
    gateway.put_key("old", "shop", revoked=1)
    exchange = gateway.exchange("shop")
    exchange.forward_token = ForwardToken(
        "c2", "c1", TokenKind.FAILOVER, "192.0.2.1", b"https", "shop", "", 0, 30_000, 1, **token
    )
    gateway.proxy.accept(exchange)
    assert await gateway.outcome(exchange) == expected


@pytest.mark.parametrize(
    ("app", "connection", "headers", "expected"),
    [
        ({}, {}, {}, ADMITTED),
        ({}, {"peer_port": True}, {}, "unknown_host"),
        ({}, {"listener": b"partners"}, {}, "unknown_host"),
        ({}, {"cluster": "c2"}, {"X-Smartgw-Forward": "AAAA"}, "forward_refused"),
        (INTERNAL, {}, {}, "unknown_host"),
        (INTERNAL, {}, {"X-Smartgw-Forward": "AAAA"}, "unknown_host"),
        (INTERNAL, {"private": True}, {}, ADMITTED),
        (KEYS, {}, {}, "unauthorized"),
        (KEYS, {"private": True}, {}, ADMITTED),
    ],
)
async def test_a_connection_reaches_only_the_apps_of_its_listener(
    app: dict[str, Any], connection: dict[str, Any], headers: dict[str, str], expected: str
) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", **app)
    exchange = gateway.exchange("shop", headers)
    for name, value in connection.items():
        setattr(exchange.downstream.client_address, name, value)
    gateway.proxy.accept(exchange)
    assert await gateway.outcome(exchange) == expected


@pytest.mark.parametrize(
    ("shop", "expected"),
    [
        ({}, ADMITTED),
        ({"tenant": "acme"}, "unresolved_upstream"),
        ({"fields": {"policy": "staff"}}, "unresolved_upstream"),
        ({"fields": {"state": "suspended"}}, "app_suspended"),
    ],
)
async def test_a_route_to_another_app(shop: dict[str, Any], expected: str) -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=TO_SHOP)
    gateway.put_app("shop", **shop)
    assert await gateway.send("front") == expected


async def test_a_suspended_app_is_not_served() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", fields={"state": "suspended"})
    assert await gateway.send("shop") == "app_suspended"


async def test_rules_that_cannot_be_read_are_not_skipped() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", rules={"plugins": [{"future_guard": {}}]})
    gateway.put_app("blog")
    assert await gateway.send("shop") == "not_ready"
    gateway.proxy.set_platform_plugins(None)
    assert await gateway.send("blog") == "not_ready"


async def test_a_rewrite_cannot_reach_a_reserved_path() -> None:
    gateway = InProcessProxy()
    route = {"name": "v1", "match": [{"prefix": "/v1"}], "strip_path": True}
    gateway.put_app("shop", rules={"routes": [route]})
    path = PROBE_PATH.decode() + "x"
    assert await gateway.send("shop", request=f"GET {path}") == "reserved_path"
    assert await gateway.send("shop", request=f"GET /v1{path}") == "reserved_path"


@pytest.mark.parametrize("change", [{"tenant": "acme"}, {"rules": {"plugins": OFFICE}}, KEYS])
async def test_a_retry_meets_the_current_destination(change: dict[str, Any]) -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=TO_SHOP)
    gateway.put_app("shop")
    assert await gateway.send("front") == ADMITTED
    (exchange,) = gateway.host.received
    assert gateway.proxy.targets.refresh(exchange) is not None
    gateway.put_app("shop", **change)
    assert gateway.proxy.targets.refresh(exchange) is None
