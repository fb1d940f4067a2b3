"""API keys on the request path.

The authenticator caches verified keys, so most tests use a key first and expect a refusal later.
"""

from typing import Any

import pytest

from smartgw.proxy.auth.api_keys import api_key_digest, format_api_key
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.recent_changes import MissedChanges
from smartgw.routing.consumer import Consumer, ConsumerKind
from smartgw.telemetry.labels import TokenKind
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import FilterAction
from tests.support.in_process.proxy import ADMITTED, Clock, InProcessProxy, bearer, key_id_of

ANN = key_id_of("ann")
ISSUER = "https://id.example"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
async def proxy() -> InProcessProxy:
    proxy = InProcessProxy()
    proxy.put_app("shop", callers=["keys"])
    return proxy


async def warm(proxy: InProcessProxy, key: str) -> None:
    """Use a key at the app `shop` twice, so that it is known to be served from the cache."""
    assert [await proxy.send("shop", bearer(key)) for _ in range(2)] == [ADMITTED] * 2


async def test_a_cached_key_expires(proxy: InProcessProxy, clock: Clock) -> None:
    key = proxy.put_key("ann", "shop", expires=clock.now + 10)
    await warm(proxy, key)
    clock.advance(9)
    assert await proxy.send("shop", bearer(key)) == ADMITTED
    clock.advance(1)
    assert await proxy.send("shop", bearer(key)) == "credential_expired"


@pytest.mark.parametrize(
    ("lifetime", "refused_after"), [(None, 10), (20, 10), (5, 5)], ids=["never", "later", "sooner"]
)
async def test_a_cached_previous_secret_ends_with_the_overlap_or_the_key(
    proxy: InProcessProxy, clock: Clock, lifetime: int | None, refused_after: int
) -> None:
    previous = proxy.put_key("ann", "shop")
    current = proxy.put_key(
        "ann",
        "shop",
        secret="y",
        before=(api_key_digest(previous), clock.now + 10),
        expires=None if lifetime is None else clock.now + lifetime,
    )
    await warm(proxy, previous)
    await warm(proxy, current)
    clock.advance(refused_after)
    assert await proxy.send("shop", bearer(previous)) == "credential_expired"
    expected = "credential_expired" if lifetime == refused_after else ADMITTED
    assert await proxy.send("shop", bearer(current)) == expected


async def test_a_cached_key_does_not_open_another_app(proxy: InProcessProxy) -> None:
    proxy.put_app("wiki", callers=["keys"])
    key = proxy.put_key("ann", "shop")
    await warm(proxy, key)
    assert await proxy.send("wiki", bearer(key)) == "not_allowed"


async def test_a_cached_key_does_not_follow_an_app_to_another_tenant(proxy: InProcessProxy) -> None:
    proxy.put_app("shop", tenant="acme", callers=["keys"])
    key = proxy.put_key("ann", "*", tenant="acme")
    await warm(proxy, key)
    proxy.put_app("shop", tenant="rival", callers=["keys"])
    assert await proxy.send("shop", bearer(key)) == "unauthorized"


async def test_a_cached_key_does_not_admit_another_secret(proxy: InProcessProxy) -> None:
    await warm(proxy, proxy.put_key("ann", "shop"))
    assert await proxy.send("shop", bearer(format_api_key(ANN, "y" * 32))) == "unauthorized"


@pytest.mark.parametrize(
    ("app", "change", "reason"),
    [
        ("shop", {"revoked": 1.0}, "credential_revoked"),
        ("shop", {"expires": 1.0}, "credential_expired"),
        ("shop", {"secret": "y"}, "unauthorized"),
        ("shop", {"scopes": ("POST /*",)}, "not_allowed"),
        ("wiki", {}, "not_allowed"),
    ],
)
async def test_a_change_to_a_cached_key_applies_at_once(
    proxy: InProcessProxy, app: str, change: dict[str, Any], reason: str
) -> None:
    key = proxy.put_key("ann", "shop")
    await warm(proxy, key)
    proxy.put_key("ann", app, **change)
    assert await proxy.send("shop", bearer(key)) == reason


async def test_a_deleted_key_is_refused(proxy: InProcessProxy) -> None:
    key = proxy.put_key("ann", "shop")
    await warm(proxy, key)
    proxy.authenticator.update_keys({ANN: None})
    assert await proxy.send("shop", bearer(key)) == "unauthorized"


async def test_the_scopes_of_a_cached_key_apply_to_each_request(proxy: InProcessProxy) -> None:
    key = proxy.put_key("ann", "shop", scopes=("GET /",))
    await warm(proxy, key)
    assert await proxy.send("shop", bearer(key), request="GET /admin") == "not_allowed"
    assert await proxy.send("shop", bearer(key), request="DELETE /") == "not_allowed"


async def test_a_cached_key_is_refused_once_the_app_stops_accepting_keys(
    proxy: InProcessProxy,
) -> None:
    key = proxy.put_key("ann", "shop")
    await warm(proxy, key)
    proxy.put_app("shop", callers=["sessions"])
    assert await proxy.send("shop", bearer(key)) == "not_allowed"
    assert await proxy.send("shop", bearer(key), inside=True) == ADMITTED


async def test_stale_state_closes_only_apps_that_restrict_callers(proxy: InProcessProxy) -> None:
    proxy.put_app("blog", callers=["anyone", "keys"])
    proxy.put_app("free", max_body=1_000)
    key = proxy.put_key("ann", "*")
    await warm(proxy, key)
    proxy.authenticator.stale = MissedChanges()
    assert await proxy.send("shop", bearer(key)) == "access_policy_stale"
    assert await proxy.send("blog", bearer(key)) == ADMITTED
    assert await proxy.send("free") == ADMITTED


async def test_an_optional_credential_is_still_verified(proxy: InProcessProxy) -> None:
    proxy.put_app("blog", callers=["anyone", "keys"])
    unknown = bearer(format_api_key(ANN, "x" * 32))
    for app, inside in (("blog", False), ("shop", True)):
        assert await proxy.send(app, inside=inside) == ADMITTED
        assert await proxy.send(app, unknown, inside=inside) == "unauthorized"
        assert await proxy.send(app, bearer("a.b.c"), inside=inside) == "unauthorized"
    assert await proxy.send("shop") == "unauthorized"


async def test_conflicting_credentials_are_refused(proxy: InProcessProxy) -> None:
    first = proxy.put_key("ann", "shop")
    second = proxy.put_key("bob", "shop")
    await warm(proxy, first)
    await warm(proxy, second)
    assert await proxy.send("shop", bearer(first) | {"X-Api-Key": second}) == "unauthorized"


async def test_the_host_learns_the_caller_but_never_the_key(proxy: InProcessProxy) -> None:
    proxy.put_app("free")
    key = proxy.put_key("ann", "*")
    await warm(proxy, key)
    assert await proxy.send("free", bearer(key)) == ADMITTED
    received = proxy.host.received
    assert [
        received_request.consumer and received_request.consumer.name
        for received_request in received
    ] == [ANN, ANN, ANN]
    assert not any(
        key.encode() in line
        for received_request in received
        for line in received_request.request.lines
    )


def forwarded(
    proxy: InProcessProxy, consumer: Consumer | None, key: str = "", *, inside: bool = False
) -> Exchange:
    """Return a request for `shop` with a forward token that has already been verified."""
    exchange = proxy.exchange("shop", bearer(key) if key else None)
    exchange.forward_token = ForwardToken(
        sender="c2",
        audience="c1",
        kind=TokenKind.AFFINITY,
        client="192.0.2.1",
        scheme=b"http",
        app_id="shop",
        directory_hash="0" * 16,
        time_ms=0,
        remaining_ms=1_000,
        counter=1,
        consumer=consumer,
        inside=inside,
    )
    return exchange


def settle(proxy: InProcessProxy, exchange: Exchange) -> str:
    vhost = proxy.proxy.targets.snapshot.app("shop")
    assert vhost is not None
    exchange.vhost = vhost
    refusal = proxy.authenticator.authenticate(exchange, vhost.config.access)
    return ADMITTED if refusal is None else refusal.name.lower()


async def test_a_key_named_by_a_peer_is_checked_against_local_records(
    proxy: InProcessProxy,
) -> None:
    consumer = Consumer(ConsumerKind.KEY, ANN)
    assert settle(proxy, forwarded(proxy, consumer)) == "unauthorized"
    key = proxy.put_key("ann", "shop", models=("small",))
    exchange = forwarded(proxy, consumer, key)
    assert settle(proxy, exchange) == ADMITTED
    assert exchange.consumer is not None
    assert exchange.consumer.models == ("small",)
    assert not any(key.encode() in line for line in exchange.request.lines)
    proxy.authenticator.stale = MissedChanges()
    assert settle(proxy, forwarded(proxy, consumer)) == "access_policy_stale"
    proxy.authenticator.stale = None
    proxy.put_key("ann", "shop", revoked=1.0)
    assert settle(proxy, forwarded(proxy, consumer)) == "credential_revoked"


@pytest.mark.parametrize(
    ("callers", "kind", "expected"),
    [
        (["keys"], None, "unauthorized"),
        (["keys"], ConsumerKind.SESSION, "not_allowed"),
        (["keys"], ConsumerKind.TOKEN, "not_allowed"),
        (["sessions"], ConsumerKind.KEY, "not_allowed"),
        (["sessions"], ConsumerKind.SESSION, ADMITTED),
        ([{"issuer": ISSUER, "subject": ANN}], ConsumerKind.TOKEN, ADMITTED),
        (["anyone", "keys"], None, ADMITTED),
        (["anyone", "keys"], ConsumerKind.SESSION, ADMITTED),
    ],
)
async def test_a_caller_named_by_a_peer_must_fit_the_local_policy(
    proxy: InProcessProxy, callers: list[object], kind: ConsumerKind | None, expected: str
) -> None:
    proxy.put_app("shop", callers=callers)
    proxy.put_key("ann", "shop")
    consumer = None if kind is None else Consumer(kind, ANN, ISSUER)
    assert settle(proxy, forwarded(proxy, consumer)) == expected
    assert settle(proxy, forwarded(proxy, consumer, inside=True)) == ADMITTED


async def test_a_forwarded_request_does_not_take_a_key_to_an_open_app(
    proxy: InProcessProxy,
) -> None:
    key = proxy.put_key("ann", "shop")
    policies: list[dict[str, Any]] = [{}, {"max_body": 1_000}]
    for access in policies:
        proxy.put_app("shop", **access)
        proxy.authenticator.stale = MissedChanges()
        exchange = forwarded(proxy, None, key)
        assert settle(proxy, exchange) == ADMITTED
        assert not any(key.encode() in line for line in exchange.request.lines)


async def test_stale_state_closes_an_internal_app(proxy: InProcessProxy) -> None:
    proxy.put_app("billing", exposure="internal")
    assert await proxy.send("billing", inside=True) == ADMITTED
    proxy.authenticator.stale = MissedChanges()
    assert await proxy.send("billing", inside=True) == "access_policy_stale"


async def test_a_wrong_secret_is_not_attributed_to_the_key(proxy: InProcessProxy) -> None:
    proxy.put_key("ann", "shop")
    exchange = proxy.exchange("shop", bearer(format_api_key(ANN, "y" * 32)))
    proxy.proxy.accept(exchange)
    assert await proxy.outcome(exchange) == "unauthorized"
    assert exchange.consumer is None


@pytest.mark.parametrize("callers", [["keys"], ["sessions"], ["anyone", "sessions"]])
@pytest.mark.parametrize(
    "fields", [{}, {"tenant": "rival"}, {"revoked": 1.0}, {"expires": 1.0}, {"scopes": ("PUT /*",)}]
)
async def test_explain_predicts_the_outcome_of_a_real_request(
    proxy: InProcessProxy, callers: list[str], fields: dict[str, Any]
) -> None:
    proxy.put_app("shop", tenant="acme", callers=callers)
    key = proxy.put_key("ann", "shop", **{"tenant": "acme", **fields})
    for key_id, headers in ((ANN, bearer(key)), ("", {})):
        exchange = proxy.exchange("shop")
        exchange.vhost = proxy.proxy.targets.snapshot.app("shop")
        refusal = proxy.authenticator.predict(exchange, key_id)
        assert not isinstance(refusal, FilterAction)
        predicted = ADMITTED if refusal is None else refusal.reason.name.lower()
        assert predicted == await proxy.send("shop", headers)


async def test_only_the_headers_of_admitted_requests_are_cached(proxy: InProcessProxy) -> None:
    proxy.put_app("shop", tenant="acme", callers=["keys"])
    key = proxy.put_key("ann", "shop", tenant="acme")
    cache = proxy.authenticator._header_cache
    proxy.authenticator.claimed_consumer_id(proxy.exchange("shop", bearer("wrong")).request)
    assert await proxy.send("shop", bearer("wrong")) != ADMITTED
    assert not cache.entries
    assert await proxy.send("shop", bearer(key)) == ADMITTED
    assert len(cache.entries) == 1
