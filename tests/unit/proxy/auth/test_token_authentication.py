"""JWTs on the request path: caches of verified tokens and of issuers' keys."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.proxy.auth.token_cache import REFRESH_AFTER_SECONDS, STALE_AFTER_SECONDS
from smartgw.proxy.log_line import RequestSampler, build_log_entry, count
from smartgw.settings.sections.auth import AuthConfig
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.api import issuer as issuing
from tests.support.in_process.proxy import ADMITTED, Clock, InProcessProxy, bearer

SKEW = 5
ISSUER = {
    "issuer": issuing.NAME,
    "jwks_url": "https://platform.example/jwks",
    "roles": ["caller", "session"],
    "cookie": "login",
}
BUYERS = {"issuer": issuing.NAME, "role": "buyer"}


class KeySource:
    """Serves the issuer's JWK set, or nothing while `content` is None."""

    def __init__(self) -> None:
        self.content: bytes | None = issuing.key_set("k1")
        self.fetches = 0

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        self.fetches += 1
        return self.content, self.content is not None


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def source() -> KeySource:
    return KeySource()


@pytest.fixture
async def proxy(source: KeySource, clock: Clock) -> AsyncIterator[InProcessProxy]:
    proxy = InProcessProxy(auth={"max_clock_skew": SKEW, "issuer": [ISSUER]})
    proxy.authenticator.source = source
    proxy.put_app("shop", callers=[BUYERS])
    yield proxy
    await proxy.authenticator.stop()


def token(**claims: Any) -> str:
    return issuing.token("caller", **{"roles": ["buyer"], **claims})


def reload(proxy: InProcessProxy, *issuers: object) -> None:
    proxy.authenticator.configure(
        AuthConfig.model_validate({"max_clock_skew": SKEW, "issuer": issuers})
    )


async def warm(proxy: InProcessProxy, headers: dict[str, str]) -> dict[str, str]:
    """Use a token at the app `shop` twice, so that it is known to be served from the cache."""
    assert [await proxy.send("shop", headers) for _ in range(2)] == [ADMITTED] * 2
    return headers


async def test_a_cached_token_expires(proxy: InProcessProxy, clock: Clock) -> None:
    headers = await warm(proxy, bearer(token(exp=clock.now + 10)))
    clock.advance(10 + SKEW - 1)
    assert await proxy.send("shop", headers) == ADMITTED
    clock.advance(1)
    assert await proxy.send("shop", headers) == "credential_expired"


async def test_a_cached_token_is_authorized_for_each_app(proxy: InProcessProxy) -> None:
    proxy.put_app("admin", callers=[{**BUYERS, "role": "admin"}])
    headers = await warm(proxy, bearer(token()))
    assert await proxy.send("admin", headers) == "not_allowed"
    await warm(proxy, headers)
    proxy.put_app("shop", callers=["keys"])
    assert await proxy.send("shop", headers) == "not_allowed"


async def test_a_token_admitted_from_inside_is_not_admitted_from_outside(
    proxy: InProcessProxy,
) -> None:
    headers = bearer(token(roles=[]))
    assert await proxy.send("shop", headers, inside=True) == ADMITTED
    assert await proxy.send("shop", headers) == "not_allowed"


async def test_a_cached_token_does_not_admit_its_claims_with_another_signature(
    proxy: InProcessProxy,
) -> None:
    genuine = token()
    await warm(proxy, bearer(genuine))
    forged = f"{genuine.rpartition('.')[0]}.{token(sub='eve').rpartition('.')[2]}"
    assert await proxy.send("shop", bearer(forged)) == "unauthorized"


@pytest.mark.parametrize("cached", [True, False], ids=["cached token", "new token"])
async def test_traffic_refreshes_the_key_set_in_the_background(
    proxy: InProcessProxy, source: KeySource, clock: Clock, cached: bool
) -> None:
    headers = await warm(proxy, bearer(token()))
    source.content = issuing.key_set("k2")
    clock.advance(REFRESH_AFTER_SECONDS)
    for _ in range(3):
        assert await proxy.send("shop", headers if cached else bearer(token())) == ADMITTED
    await asyncio.sleep(0)
    assert source.fetches == 2
    assert await proxy.send("shop", headers) == "unauthorized"
    await warm(proxy, bearer(token(kid="k2")))


async def test_an_old_key_set_is_refreshed_before_the_next_request_is_admitted(
    proxy: InProcessProxy, source: KeySource, clock: Clock
) -> None:
    headers = await warm(proxy, bearer(token()))
    source.content = issuing.key_set("k2")
    clock.advance(STALE_AFTER_SECONDS)
    assert await proxy.send("shop", headers) == "unauthorized"


async def test_a_new_key_is_fetched_on_first_use(proxy: InProcessProxy, source: KeySource) -> None:
    await warm(proxy, bearer(token()))
    source.content = issuing.key_set("k1", "k2")
    await warm(proxy, bearer(token(kid="k2")))


async def test_known_keys_outlast_an_outage_of_the_issuer_and_a_reload(
    proxy: InProcessProxy, source: KeySource, clock: Clock
) -> None:
    headers = await warm(proxy, bearer(token()))
    source.content = None
    clock.advance(STALE_AFTER_SECONDS)
    await warm(proxy, headers)
    reload(proxy, ISSUER)
    await warm(proxy, headers)
    assert await proxy.send("shop", bearer(token(kid="k2"))) == "issuer_unavailable"


@pytest.mark.parametrize(
    "issuers",
    [[], [{**ISSUER, "audience": "other"}], [{**ISSUER, "roles": ["service"]}]],
    ids=["issuer removed", "audience changed", "role withdrawn"],
)
async def test_a_reload_invalidates_cached_tokens(
    proxy: InProcessProxy, issuers: list[object]
) -> None:
    headers = await warm(proxy, bearer(token()))
    reload(proxy, *issuers)
    assert await proxy.send("shop", headers) == "unauthorized"


@pytest.mark.parametrize(("kid", "expected"), [("k1", "unauthorized"), ("k2", ADMITTED)])
async def test_a_reload_during_a_fetch_does_not_discard_the_fetched_keys(
    proxy: InProcessProxy, source: KeySource, clock: Clock, kid: str, expected: str
) -> None:
    await warm(proxy, bearer(token()))
    source.content = issuing.key_set("k2")
    clock.advance(STALE_AFTER_SECONDS)
    waiting = proxy.exchange("shop", bearer(token(kid=kid)))
    proxy.proxy.accept(waiting)
    reload(proxy, ISSUER)
    assert await proxy.outcome(waiting) == expected


async def test_a_cookie_stops_counting_when_a_reload_renames_it(proxy: InProcessProxy) -> None:
    headers = await warm(proxy, {"Cookie": f"login={token()}"})
    reload(proxy, {**ISSUER, "cookie": "other"})
    assert await proxy.send("shop", headers) == "unauthorized"


async def test_a_cached_cookie_does_not_count_for_cross_site_requests(
    proxy: InProcessProxy,
) -> None:
    cookie = {"Cookie": f"login={token()}"}
    foreign = await warm(proxy, cookie | {"Origin": "http://evil.example"})
    same_origin = cookie | {"Origin": "http://shop.apps.example"}
    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket"}
    assert await proxy.send("shop", same_origin, request="DELETE /") == ADMITTED
    assert await proxy.send("shop", foreign, request="DELETE /") == "unauthorized"
    assert await proxy.send("shop", cookie, request="DELETE /") == "unauthorized"
    assert await proxy.send("shop", foreign | upgrade) == "unauthorized"
    assert await proxy.send("shop", cookie | bearer("a.b.c")) == "unauthorized"


async def test_each_cached_token_identifies_its_own_caller(
    proxy: InProcessProxy, source: KeySource
) -> None:
    for subject in ("ann", "bob"):
        await warm(proxy, bearer(token(sub=subject)))
    callers = [request.consumer and request.consumer.text for request in proxy.host.received]
    assert callers == [f"{issuing.NAME} {name}" for name in ("ann", "ann", "bob", "bob")]
    await asyncio.sleep(0)
    assert source.fetches == 1


async def test_tokens_with_unknown_keys_share_one_query(
    proxy: InProcessProxy, source: KeySource
) -> None:
    """Each response carries the whole key set, so one query per request would overload a worker."""
    await warm(proxy, bearer(token()))
    source.content = issuing.key_set("k1", "k2")
    before = source.fetches
    kids = ["k2", *(f"forged-{number}" for number in range(100))]
    outcomes = await asyncio.gather(*(proxy.send("shop", bearer(token(kid=kid))) for kid in kids))
    assert outcomes == [ADMITTED, *["unauthorized"] * 100]
    assert source.fetches - before <= 2


async def test_a_new_key_is_not_refused_by_a_query_that_began_earlier(
    proxy: InProcessProxy, source: KeySource, monkeypatch: pytest.MonkeyPatch
) -> None:
    await warm(proxy, bearer(token()))
    started, answered = asyncio.Event(), asyncio.Event()

    async def slow(issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        content = source.content
        started.set()
        await answered.wait()
        return content, True

    monkeypatch.setattr(source, "issuer_keys", slow)
    forged = proxy.exchange("shop", bearer(token(kid="forged")))
    proxy.proxy.accept(forged)
    await started.wait()
    source.content = issuing.key_set("k1", "k2")
    rotated = proxy.exchange("shop", bearer(token(kid="k2")))
    proxy.proxy.accept(rotated)
    answered.set()
    assert await proxy.outcome(forged) == "unauthorized"
    assert await proxy.outcome(rotated) == ADMITTED


async def test_a_rejected_token_is_counted_under_its_caller(proxy: InProcessProxy) -> None:
    counts = TrafficCounts()
    for credential in (
        token(sub="anna", roles=[]),
        issuing.token("session", sub="ben", sid="s1"),
        issuing.token("caller", sub="forged")[:-8] + "A" * 8,
    ):
        for _ in range(2):
            exchange = proxy.exchange("shop", bearer(credential))
            proxy.proxy.accept(exchange)
            assert await proxy.outcome(exchange) != ADMITTED
            count([build_log_entry(exchange, 0.1, "c1")], counts, RequestSampler())
    assert {key[1:3]: numbers[0] for key, numbers in counts.calls.items()} == {
        (f"{issuing.NAME} anna", 403): 2,
        (f"{issuing.NAME} s1", 403): 2,
        ("(unknown)", 401): 2,
    }
