"""What the usage meter counts, and under which labels."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.base.persistent_map import PersistentMap
from smartgw.proxy.usage_meter import configured_name
from smartgw.routing.access_config import UnitBudgets
from smartgw.routing.snapshot import Snapshot
from smartgw.telemetry.traffic_counts import ANONYMOUS, OTHER, UNKNOWN
from smartgw.telemetry.usage_row import UsageKey, UsageSums
from smartgw.transport.exchange import Exchange
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upgrade import UpgradeRelay
from tests.support.in_process.proxy import ADMITTED, InProcessProxy, bearer, key_id_of

SHOP = UsageKey("shop", ANONYMOUS, tenant="acme", hostname="shop.apps.example")


def take(gateway: InProcessProxy) -> dict[UsageKey, UsageSums]:
    return dict(gateway.proxy.usage.take(gateway.proxy.targets.snapshot))


def start(gateway: InProcessProxy, *headers: Any, **options: Any) -> Exchange:
    exchange = gateway.exchange("shop", *headers, **options)
    gateway.proxy.accept(exchange)
    return exchange


def finish(gateway: InProcessProxy, exchange: Exchange, sent: int = 0) -> None:
    exchange.begin_response(200)
    exchange.sent_bytes += sent
    gateway.proxy.settle(exchange)


def map_of(items: dict[bytes, str]) -> PersistentMap[bytes, str]:
    builder = PersistentMap[bytes, str]().edit()
    for key, value in items.items():
        builder.put(key, value)
    return builder.done()


@pytest.mark.parametrize(
    ("hostname", "listener", "name"),
    [
        ("shop.apps.example", "", "shop.apps.example"),
        ("invented.apps.example", "", OTHER),
        ("www.shop.example", "", "www.shop.example"),
        ("a.custom.example", "", "*.custom.example"),
        ("a.b.deep.example", "", "*.deep.example"),
        ("rival.example", "", OTHER),
        ("10.0.0.1", "", OTHER),
        ("", "", OTHER),
        ("anything.example", "office", "*"),
    ],
)
def test_a_hostname_is_reported_as_it_is_configured(
    hostname: str, listener: str, name: str
) -> None:
    names = (b"www.shop.example", b"*.custom.example", b".deep.example", b"*@office")
    snapshot = Snapshot(
        labels=map_of({b"shop": "shop"}),
        hostnames=map_of({**dict.fromkeys(names, "shop"), b"rival.example": "rival"}),
        bases=frozenset([b"apps.example"]),
    )
    assert configured_name(snapshot, "shop", hostname.encode(), listener.encode()) == name


async def test_a_request_belongs_to_the_tenant_that_had_the_app() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    finish(gateway, start(gateway), sent=10)
    running = start(gateway)
    gateway.put_app("shop", "beta")
    finish(gateway, start(gateway), sent=1)
    finish(gateway, running, sent=20)
    assert take(gateway) == {
        SHOP: UsageSums(calls=2, bytes_sent=30),
        SHOP._replace(tenant="beta"): UsageSums(calls=1, bytes_sent=1),
    }
    assert take(gateway) == {}


async def test_refusals_have_no_bytes_and_unknown_hosts_no_row() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme", callers=["keys"])
    assert await gateway.send("shop", bearer("guess")) == "unauthorized"
    assert await gateway.send("invented") == "unknown_host"
    assert take(gateway) == {SHOP._replace(caller=UNKNOWN): UsageSums(refusals=1)}


@pytest.mark.parametrize(("status", "refusals"), [(200, 0), (401, 1), (403, 1)])
async def test_a_plugins_own_4xx_is_a_refusal(status: int, refusals: int) -> None:
    """A login service's denial is such a response too, and has no gateway error reason."""
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme", {"plugins": [{"respond": {"status": status, "body": "text"}}]})
    exchange = start(gateway)
    assert exchange.status == status
    billed = UsageSums(calls=1, bytes_sent=exchange.sent_bytes)
    assert take(gateway) == {SHOP: UsageSums(refusals=1) if refusals else billed}


@pytest.mark.parametrize("body", [False, True])
async def test_the_gateways_error_page_is_not_billed(body: bool) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    headers = {"Transfer-Encoding": "chunked"} if body else {}
    down = start(gateway, headers, request="POST /", body=body)
    gateway.proxy.fail(down, Reason.NO_UPSTREAM)
    assert down.sent_bytes
    assert take(gateway) == {SHOP: UsageSums(calls=1, failures=1)}
    own_error = start(gateway)
    own_error.begin_response(500)
    own_error.sent_bytes = 9
    gateway.proxy.settle(own_error)
    assert take(gateway) == {SHOP: UsageSums(calls=1, bytes_sent=9)}


async def test_a_stream_is_counted_as_it_flows() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    exchange = start(gateway, {"Transfer-Encoding": "chunked"}, request="POST /", body=True)
    gateway.proxy.body(exchange, b"12345")
    assert take(gateway) == {}  # no host has it yet
    exchange.begin_response(200)
    exchange.sent_bytes = 7
    assert take(gateway) == {SHOP: UsageSums(calls=1, bytes_received=5, bytes_sent=7)}
    assert take(gateway) == {}
    gateway.proxy.body(exchange, b"67")
    finish(gateway, exchange, sent=3)
    assert take(gateway) == {SHOP: UsageSums(bytes_received=2, bytes_sent=3)}
    assert not gateway.proxy.usage._streams


async def test_each_byte_of_a_websocket_is_counted_once() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    exchange = start(gateway)
    exchange.begin_response(101)
    loop = asyncio.get_running_loop()
    checker = DeadlineChecker(loop, 1.0)
    relay = UpgradeRelay(loop, checker, 1.0, (Mock(), Mock()), lambda _: None, websocket=True)
    relay.bytes_received, relay.bytes_sent = 3, 100
    exchange.relay = relay
    gateway.proxy.usage.watch(exchange)
    gateway.proxy.settle(exchange)
    assert take(gateway) == {SHOP: UsageSums(calls=1, bytes_received=3, bytes_sent=100)}
    assert take(gateway) == {}
    relay.bytes_sent += 5
    assert take(gateway) == {SHOP: UsageSums(bytes_sent=5)}


async def test_a_valid_key_is_counted_and_limited_on_a_public_app() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    key = gateway.put_key("anna", "shop", tenant="acme", budget=UnitBudgets(day=5))
    exchanges = [start(gateway, {"X-Api-Key": key, "Authorization": "Own 1"}) for _ in range(7)]
    outcomes = [await gateway.outcome(exchange) for exchange in exchanges]
    assert outcomes.count(ADMITTED) == 5, outcomes
    assert [exchange.status for exchange in exchanges[5:]] == [429, 429]
    assert exchanges[0].request.lines[1:] == [b"Authorization: Own 1"]
    assert await gateway.send("shop") == ADMITTED
    for exchange in exchanges[:5]:
        finish(gateway, exchange)
    sums = take(gateway)[SHOP._replace(caller=key_id_of("anna"))]
    assert (sums.calls, sums.refusals) == (5, 2)


async def test_usage_has_the_name_of_the_keys_budget_group() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    key = gateway.put_key("anna", "shop", tenant="acme", budget_group="team")
    exchange = start(gateway, {"X-Api-Key": key})
    assert await gateway.outcome(exchange) == ADMITTED
    finish(gateway, exchange)
    assert list(take(gateway)) == [SHOP._replace(caller=key_id_of("anna"), group="team")]


async def test_any_other_credential_leaves_a_public_app_working() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    valid = gateway.put_key("anna", "shop", tenant="acme")
    keys = [
        valid[:-1] + "!",
        valid.replace("x", "y"),
        gateway.put_key("ben", "blog", tenant="acme"),
        gateway.put_key("cleo", "shop", tenant="rival"),
        gateway.put_key("dora", "shop", tenant="acme", expires=1.0),
        gateway.put_key("emil", "shop", tenant="acme", scopes=("POST /only",)),
    ]
    own_credentials = ["Bearer own-token", "Basic YTpi", 'Digest realm="x"']
    for value in [*own_credentials, *(f"Bearer {key}" for key in keys)]:
        exchange = start(gateway, {"Authorization": value})
        assert await gateway.outcome(exchange) == ADMITTED, value
        kept = [f"Authorization: {value}".encode()] if value in own_credentials else []
        assert exchange.request.lines[1:] == kept
        finish(gateway, exchange)
    assert take(gateway) == {SHOP: UsageSums(calls=len(keys) + len(own_credentials))}


@pytest.mark.parametrize("sender", ["a client", "a peer", "a probe"])
async def test_every_error_is_counted_as_the_manual_says(sender: str) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", "acme")
    if sender == "a probe":
        gateway.proxy.answer_probe = lambda *_: b"{}"
    probes = 0
    switched_off = (Reason.APP_SUSPENDED, Reason.APP_RETIRED, Reason.DOMAIN_PAUSED)
    asleep = (Reason.APP_SLEEPING, Reason.APP_STARTING)
    for reason, error in ERROR_SPECS.items():
        exchange = start(gateway)
        if sender == "a peer":
            exchange.forward_token = Mock()
        gateway.proxy.refuse(exchange, reason)
        is_probe = exchange.status == 200
        probes += is_probe
        if sender == "a peer" or is_probe:
            expected = []
        elif 400 <= error.status < 500 or reason in (*switched_off, *asleep):
            expected = [UsageSums(refusals=1)]
        else:
            page = 0 if error.status >= 500 else exchange.sent_bytes
            expected = [UsageSums(calls=1, bytes_sent=page, failures=int(error.status >= 500))]
        assert list(take(gateway).values()) == expected, reason
    assert bool(probes) == (sender == "a probe")
