"""Whatever closes an app closes it for a request that comes by another way, too."""

import base64
import json
from itertools import product

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.routing.clusters.forward_tokens import ForwardToken, TokenKind
from smartgw.routing.clusters.recent_changes import MissedChanges
from smartgw.routing.clusters.recent_moves import app_digest
from tests.support.in_process.proxy import ADMITTED, InProcessProxy

PASSWORD = {"basic_auth": {"users": {"anna": hash_password(b"secret", bytes(16))}}}
LOGIN = {"Authorization": "Basic " + base64.b64encode(b"anna:secret").decode()}
OFFICE = {"ip_filter": {"allow": ["10.0.0.0/8"]}}
CALL = json.dumps({"model": "chat", "messages": []}).encode()
UPSTREAMS = {"orders": {"app": "orders"}, "twin": {"app": "orders"}}

RULES = {
    "suspended": {"fields": {"state": "suspended"}},
    "retired": {"fields": {"state": "retired"}},
    "needs a key": {"callers": ["keys"]},
    "a guard for callers": {"rules": {"plugins": [{"require_caller": {"any": True}}]}},
    "a guard for addresses": {"rules": {"plugins": [OFFICE]}},
    "a password": {"rules": {"plugins": [PASSWORD]}},
    "restricted while stale": {"stale": MissedChanges(9, frozenset([app_digest("orders")]))},
    "anything restricted while stale": {"stale": MissedChanges(9, all_apps=True)},
    "the right password while stale": {
        "rules": {"plugins": [PASSWORD]},
        "stale": MissedChanges(),
        "headers": LOGIN,
    },
}
OPEN = {
    "nothing": {},
    "another app restricted while stale": {"stale": MissedChanges(9, frozenset([app_digest("a")]))},
}


def routed(**route):
    return {"rules": {"routes": [{"name": "r", "to": "orders", **route}], "upstreams": UPSTREAMS}}


WAYS = {
    "directly": None,
    "a route": routed(),
    "a split": routed(to={"orders": 1, "twin": 1}),
    "a stripped path": routed(match=[{"prefix": "/v1"}], strip_path=True),
    "a rewrite": routed(plugins=[{"rewrite": {"to": "/other"}}]),
    "a catalog": {
        "callers": ["anyone"],
        "protocol": "llm",
        "catalog": {
            "models": {"chat": [{"id": "d", "app": "orders"}], "other": [{"id": "d", "app": "a"}]}
        },
    },
    "a peer": None,
}
CASES = [
    (rule, way)
    for rule, way in product(RULES, WAYS)
    if way != "a peer" or "rules" not in RULES[rule]  # the first gateway has run the plugins
]


async def outcome(way, stale=None, headers=None, **app):
    gateway = InProcessProxy()
    gateway.put_app("orders", **app)
    if front := WAYS[way]:
        gateway.put_app("shop", **front)
    gateway.authenticator.set_stale(stale)
    headers = {
        "Content-Length": str(len(CALL)),
        "Content-Type": "application/json",
        **(headers or {}),
    }
    line = "POST /v1/chat/completions"
    exchange = gateway.exchange("shop" if front else "orders", headers, request=line, body=True)
    if way == "a peer":
        exchange.forward_token = ForwardToken(
            "c2", "c1", TokenKind.FAILOVER, "192.0.2.1", b"https", "orders", "", 0, 30_000, 1
        )
    gateway.proxy.accept(exchange)
    if not exchange.ended:
        gateway.proxy.body(exchange, CALL)
    if not exchange.ended:
        gateway.proxy.body_end(exchange, [])
    return await gateway.outcome(exchange)


@pytest.mark.parametrize(("rule", "way"), CASES)
async def test_a_closed_app_is_closed(rule, way):
    assert await outcome(way, **RULES[rule]) != ADMITTED


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("rule", OPEN)
async def test_an_open_app_is_served(rule, way):
    assert await outcome(way, **OPEN[rule]) == ADMITTED
