"""Open requests end when their credential or the configuration no longer allows them."""

import asyncio
import base64
from collections.abc import AsyncIterator
from typing import Any, cast

import bcrypt
import pytest

from smartgw.base.errors import Reason
from smartgw.proxy.auth.api_keys import api_key_digest
from smartgw.proxy.auth.token_cache import REFRESH_AFTER_SECONDS
from smartgw.settings.sections.auth import AuthConfig
from smartgw.transport.exchange import Exchange, RequestState
from tests.support.api import issuer as issuing
from tests.support.in_process.proxy import ADMITTED, Clock, InProcessProxy, bearer, key_id_of
from tests.support.state.state_stores import until

ISSUER = {"issuer": issuing.NAME, "jwks_url": "https://platform.example/jwks", "roles": ["caller"]}
BUYERS = {"issuer": issuing.NAME, "role": "buyer"}
ADMINS = {"issuer": issuing.NAME, "role": "admin"}
PROMPT = b'{"model":"parrot","messages":[]}'


class KeySource:
    content = issuing.key_set("k1")

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        return self.content, True


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
async def proxy(clock: Clock) -> AsyncIterator[InProcessProxy]:
    proxy = InProcessProxy(auth={"max_clock_skew": 0, "issuer": [ISSUER]})
    proxy.authenticator.source = KeySource()
    proxy.put_app("shop", callers=["keys", BUYERS])
    proxy.put_app("gpu")
    models = {"parrot": [{"id": "a", "app": "gpu"}]}
    proxy.put_app("chat", callers=["keys"], catalog={"models": models})
    yield proxy
    await proxy.authenticator.stop()


async def open_request(proxy: InProcessProxy, credential: str) -> Exchange:
    """Return a request that has reached a host, which never responds."""
    exchange = proxy.exchange("shop", bearer(credential))
    proxy.proxy.accept(exchange)
    assert await proxy.outcome(exchange) == ADMITTED
    return exchange


def held_call(proxy: InProcessProxy, key: str) -> Exchange:
    """Return a model call whose body has not arrived yet."""
    headers = {**bearer(key), "Content-Length": str(len(PROMPT))}
    exchange = proxy.exchange("chat", headers, request="POST /v1/chat/completions")
    exchange.request_state = RequestState.BUFFERING
    proxy.proxy.accept(exchange)
    assert not exchange.ended
    return exchange


def send_prompt(proxy: InProcessProxy, exchange: Exchange) -> None:
    proxy.proxy.body(exchange, PROMPT)
    proxy.proxy.body_end(exchange, [])


async def end_reason(exchange: Exchange) -> Reason | None:
    await until(lambda: exchange.ended)
    return exchange.reason


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"revoked": 1.0}, Reason.CREDENTIAL_REVOKED),
        ({"expires": 1.0}, Reason.CREDENTIAL_EXPIRED),
        ({"secret": "y"}, Reason.CREDENTIAL_EXPIRED),
        ({"tenant": "rival"}, Reason.UNAUTHORIZED),
        ({"scopes": ("POST /orders",)}, Reason.NOT_ALLOWED),
        ({"labels": (("team", "a"),)}, None),
    ],
)
async def test_a_changed_key_ends_only_the_requests_that_it_no_longer_allows(
    proxy: InProcessProxy, change: dict[str, Any], reason: Reason | None
) -> None:
    exchange = await open_request(proxy, proxy.put_key("ann", "shop"))
    other = await open_request(proxy, proxy.put_key("bob", "shop"))
    proxy.put_key("ann", "shop", **change)
    assert (exchange.ended, exchange.reason) == (reason is not None, reason)
    assert not other.ended


async def test_a_key_loses_one_app_and_is_then_deleted(proxy: InProcessProxy) -> None:
    key = proxy.put_key("ann", "shop", "chat")
    request = await open_request(proxy, key)
    call = held_call(proxy, key)
    proxy.put_key("ann", "shop")
    assert (call.reason, request.ended) == (Reason.NOT_ALLOWED, False)
    proxy.authenticator.update_keys({key_id_of("ann"): None})
    assert request.reason is Reason.CREDENTIAL_REVOKED


async def test_only_the_old_secret_ends_after_a_rotation(
    proxy: InProcessProxy, clock: Clock
) -> None:
    text = proxy.put_key("ann", "shop")
    old = await open_request(proxy, text)
    overlap = api_key_digest(text), clock.now + 10
    new = await open_request(proxy, proxy.put_key("ann", "shop", secret="y", before=overlap))
    assert not old.ended
    clock.advance(10)
    assert await end_reason(old) is Reason.CREDENTIAL_EXPIRED
    assert not new.ended


async def test_an_extended_key_keeps_its_requests(proxy: InProcessProxy, clock: Clock) -> None:
    extended = await open_request(proxy, proxy.put_key("ann", "shop", expires=clock.now + 10))
    expiring = await open_request(proxy, proxy.put_key("bob", "shop", expires=clock.now + 10))
    proxy.put_key("ann", "shop", expires=clock.now + 100)
    clock.advance(10)
    assert await end_reason(expiring) is Reason.CREDENTIAL_EXPIRED
    assert not extended.ended


async def test_a_held_call_is_authorized_again_before_it_leaves(
    proxy: InProcessProxy, clock: Clock
) -> None:
    valid = held_call(proxy, proxy.put_key("ann", "chat"))
    expired = held_call(proxy, proxy.put_key("bob", "chat", expires=clock.now + 1))
    narrowed = held_call(proxy, proxy.put_key("eve", "chat"))
    proxy.put_key("eve", "chat", models=("other",))
    clock.advance(1)
    for call in (valid, expired, narrowed):
        send_prompt(proxy, call)
    assert (expired.reason, narrowed.reason) == (Reason.CREDENTIAL_EXPIRED, Reason.NOT_ALLOWED)
    assert await proxy.outcome(valid) == ADMITTED
    proxy.put_key("ann", "chat", models=("other",))
    assert valid.reason is Reason.NOT_ALLOWED


async def test_a_token_expires(proxy: InProcessProxy, clock: Clock) -> None:
    exchange = await open_request(
        proxy, issuing.token("caller", roles=["buyer"], exp=clock.now + 10)
    )
    clock.advance(10)
    assert await end_reason(exchange) is Reason.CREDENTIAL_EXPIRED


async def test_a_withdrawn_signing_key_is_noticed_without_new_requests(
    proxy: InProcessProxy, clock: Clock
) -> None:
    exchange = await open_request(proxy, issuing.token("caller", roles=["buyer"]))
    cast("KeySource", proxy.authenticator.source).content = issuing.key_set("k2")
    clock.advance(REFRESH_AFTER_SECONDS)
    assert await end_reason(exchange) is Reason.UNAUTHORIZED


async def test_an_issuer_is_removed(proxy: InProcessProxy) -> None:
    exchange = await open_request(proxy, issuing.token("caller", roles=["buyer"]))
    proxy.authenticator.configure(AuthConfig())
    assert await end_reason(exchange) is Reason.UNAUTHORIZED


async def test_an_app_stops_admitting_some_callers(proxy: InProcessProxy) -> None:
    admin = await open_request(proxy, issuing.token("caller", roles=["buyer", "admin"]))
    buyer = await open_request(proxy, issuing.token("caller", roles=["buyer"]))
    key = await open_request(proxy, proxy.put_key("ann", "shop"))
    proxy.put_app("shop", callers=[ADMINS])
    assert [await end_reason(buyer), await end_reason(key)] == [Reason.NOT_ALLOWED] * 2
    assert not admin.ended


async def test_an_app_moves_to_another_tenant(proxy: InProcessProxy) -> None:
    exchange = await open_request(proxy, proxy.put_key("ann", "shop"))
    proxy.put_app("shop", "rival", callers=["keys"])
    assert await end_reason(exchange) is Reason.UNAUTHORIZED


def users(**passwords: str) -> dict[str, Any]:
    salt = b"$2b$04$" + b"." * 22
    hashes = {name: bcrypt.hashpw(text.encode(), salt).decode() for name, text in passwords.items()}
    return {"basic_auth": {"users": hashes}}


def plugins(*entries: object) -> dict[str, Any]:
    return {"rules": {"plugins": entries}}


def on_route(prefix: str, entry: object) -> dict[str, Any]:
    guarded = {"name": "guarded", "match": [{"prefix": prefix}], "plugins": [entry]}
    return {"rules": {"routes": [guarded, {"name": "rest"}]}}


DENY = {"ip_filter": {"deny": ["192.0.2.0/24"]}}
CHANGES: list[tuple[dict[str, Any], dict[str, Any], Reason | None]] = [
    ({}, {"callers": ["keys"]}, Reason.UNAUTHORIZED),
    ({}, {"exposure": "internal"}, Reason.UNKNOWN_HOST),
    ({}, {"tenant": "rival"}, Reason.UNAUTHORIZED),
    ({}, plugins(DENY), Reason.IP_DENIED),
    ({}, on_route("/live", DENY), Reason.IP_DENIED),
    ({}, {"rules": {"routes": [{"name": "a", "match": [{"prefix": "/a"}]}]}}, Reason.NO_ROUTE),
    ({}, plugins({"require_caller": {"any": True}}), Reason.UNAUTHORIZED),
    ({}, plugins({"respond": {"status": 503}}), Reason.NOT_ALLOWED),
    ({}, plugins({"forward_auth": {"url": "http://login.example/"}}), Reason.NOT_ALLOWED),
    ({}, plugins({"python": {"file": "guard.py"}}), Reason.NOT_ALLOWED),
    ({}, plugins(users(ann="other")), Reason.NOT_ALLOWED),
    (plugins(users(ann="pw")), plugins(users(ann="new")), Reason.NOT_ALLOWED),
    (plugins(users(ann="pw", bob="pw")), plugins(users(bob="pw")), Reason.NOT_ALLOWED),
    (plugins(users(ann="pw")), plugins(users(ann="pw", bob="pw")), None),
    (plugins(users(ann="pw")), {}, None),
    ({}, {"callers": ["anyone", "keys"]}, None),
    ({}, plugins({"ip_filter": {"allow": ["192.0.2.0/24"]}}), None),
    ({}, on_route("/admin", DENY), None),
    ({}, plugins({"rate_limit": {"requests": 1, "window": 60}}), None),
    ({}, plugins({"headers": {"request": {"set": {"X-A": "1"}}}}), None),
]


async def test_a_stream_ends_only_if_it_would_now_be_refused(proxy: InProcessProxy) -> None:
    password = base64.b64encode(b"ann:pw").decode()
    headers = {"Transfer-Encoding": "chunked", "Authorization": f"Basic {password}"}
    streams = []
    for number, (before, _, _) in enumerate(CHANGES):
        proxy.put_app(f"app-{number}", **before)
        streams.append(proxy.exchange(f"app-{number}", headers, request="POST /live"))
        proxy.proxy.accept(streams[-1])
    await until(lambda: len(proxy.host.received) == len(streams))
    for number, (_, after, _) in enumerate(CHANGES):
        proxy.put_app(f"app-{number}", **after)
    await end_reason(streams[0])  # the oldest request is checked last
    assert [stream.reason for stream in streams] == [reason for _, _, reason in CHANGES]


async def test_requests_start_no_tasks_and_are_forgotten(proxy: InProcessProxy) -> None:
    key = proxy.put_key("ann", "shop")
    tasks = asyncio.all_tasks()
    exchanges = [await open_request(proxy, key) for _ in range(5)]
    assert asyncio.all_tasks() == tasks
    for exchange in exchanges:
        proxy.proxy.downstream_lost(exchange)
    assert not proxy.authenticator.watch._open


async def test_a_moved_route_ends_a_request_only_once_it_streams(proxy: InProcessProxy) -> None:
    waiting = await open_request(proxy, proxy.put_key("ann", "shop"))
    streaming = await open_request(proxy, proxy.put_key("bob", "shop"))
    streaming.begin_response(200)
    rules = {"routes": [{"name": "all", "to": "gpu"}], "upstreams": {"gpu": {"app": "gpu"}}}
    proxy.put_app("shop", rules=rules, callers=["keys"])
    assert await end_reason(streaming) is Reason.NOT_ALLOWED
    assert not waiting.ended
    waiting.begin_response(200)
    proxy.authenticator.watch.add(waiting)
    assert await end_reason(waiting) is Reason.NOT_ALLOWED
