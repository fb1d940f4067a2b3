"""One tenant's page, and a visitor's cookies at another tenant's app."""

import pytest

from smartgw.features.apps.records import register
from smartgw.routing.table import AppUpdate
from tests.support.in_process.proxy import ADMITTED, InProcessProxy

COOKIE = {"Cookie": "session=anna"}
NEIGHBOR = "https://neighbor.apps.example"
WEBSOCKET = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}
REFUSED = "not_allowed"


def configure(proxy, app_id, tenant, **fields):
    app = register(app_id=app_id, tenant=tenant, **fields)
    hostnames = tuple(name.encode() for name in app.hostname_keys)
    proxy.put_update(
        AppUpdate(app_id, app_id.encode(), hostnames, app.routing_config, None, tenant)
    )


@pytest.fixture
async def proxy():
    proxy = InProcessProxy()
    proxy.put_app("shop", "acme")
    configure(proxy, "blog", "acme", hostnames=["blog.acme.test"])
    configure(proxy, "neighbor", "rival", hostnames=["rival.test", "*.pages.test"])
    configure(proxy, "fallback", "", hostnames=["*"])
    return proxy


@pytest.mark.parametrize(
    ("origin", "site", "expected"),
    [
        (NEIGHBOR, "same-site", REFUSED),
        ("http://neighbor.apps.example:8080", None, REFUSED),
        ("https://fallback.apps.example", "same-site", REFUSED),
        ("https://deleted.apps.example", "same-site", REFUSED),
        ("https://rival.test", "cross-site", REFUSED),
        ("https://a.pages.test", "cross-site", REFUSED),
        ("null", "same-site", REFUSED),
        ("null", "cross-site", REFUSED),
        ("null", None, REFUSED),
        ("null", "same-origin", ADMITTED),
        ("https://shop.apps.example", "same-origin", ADMITTED),
        ("https://shop.apps.example:8443", "same-site", ADMITTED),
        ("https://blog.apps.example", "same-site", ADMITTED),
        ("https://blog.acme.test", "cross-site", ADMITTED),
        ("https://id.provider.test", "cross-site", ADMITTED),
        ("capacitor://localhost", "cross-site", ADMITTED),
    ],
)
async def test_writes_and_websockets(proxy, origin, site, expected):
    headers = {"Origin": origin} | ({"Sec-Fetch-Site": site} if site else {})
    for method in ("POST", "DELETE"):
        assert await proxy.send("shop", headers | COOKIE, request=f"{method} /") == expected
    assert await proxy.send("shop", headers | COOKIE | WEBSOCKET) == expected
    assert await proxy.send("shop", headers, request="POST /") == ADMITTED


@pytest.mark.parametrize(
    ("headers", "has_cookie"),
    [
        ({"Origin": NEIGHBOR, "Sec-Fetch-Mode": "cors"}, False),
        ({"Origin": "null", "Sec-Fetch-Mode": "cors"}, False),
        ({"Origin": "https://blog.apps.example", "Sec-Fetch-Mode": "cors"}, True),
        ({"Origin": "null", "Sec-Fetch-Mode": "navigate"}, True),
        ({"Referer": NEIGHBOR, "Sec-Fetch-Site": "same-site"}, True),
    ],
)
async def test_a_script_reads_without_cookies_but_a_link_keeps_them(proxy, headers, has_cookie):
    assert await proxy.send("shop", headers | COOKIE) == ADMITTED
    assert (b"Cookie: session=anna" in proxy.host.received[-1].request.lines) == has_cookie


async def test_an_app_can_allow_another_tenants_origin(proxy):
    configure(proxy, "shop", "acme", origins=[NEIGHBOR])
    assert await proxy.send("shop", {"Origin": NEIGHBOR} | COOKIE, request="POST /") == ADMITTED


async def test_a_single_tenant_is_not_restricted():
    proxy = InProcessProxy()
    proxy.put_app("shop")
    for origin in (NEIGHBOR, "null"):
        assert await proxy.send("shop", {"Origin": origin} | COOKIE, request="POST /") == ADMITTED


async def test_a_remote_gateway_distrusts_the_labels_that_it_does_not_know():
    proxy = InProcessProxy()
    proxy.put_app("shop", "acme")
    state = proxy.settings.state.model_copy(update={"sources": ("https://api.apps.example",)})
    proxy.proxy.filters.configure(proxy.settings.model_copy(update={"state": state}))
    assert await proxy.send("shop", {"Origin": NEIGHBOR} | COOKIE, request="POST /") == REFUSED


HIDDEN_FORM = {"Origin": "null", "Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}
ANY_SITE, SAME_SITE = "__Host-smartgw-any-site=1", "__Host-smartgw-same-site=1"


@pytest.mark.parametrize("cookie", ["a=1", f"a={ANY_SITE}", ANY_SITE.lower()])
@pytest.mark.parametrize("target", ["/callback?a=%2F", "//other.example/"])
async def test_a_hidden_form_is_repeated_at_the_same_url(proxy, cookie, target):
    exchange = proxy.exchange("shop", HIDDEN_FORM | {"Cookie": cookie}, request=f"POST {target}")
    proxy.proxy.accept(exchange)
    assert exchange.downstream.status == 307
    assert f"Location: /.{target}".encode() in exchange.routed.answer.lines
    assert not proxy.host.received


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ADMITTED),
        ({"Cookie": f"a=1; {ANY_SITE}; {'b=2; ' * 300}{SAME_SITE}"}, REFUSED),
        ({"Sec-Fetch-Dest": "iframe"}, REFUSED),
        ({"Sec-Fetch-Dest": "iframe", "Cookie": "a=1"}, REFUSED),
        ({"Sec-Fetch-Site": "same-site"}, REFUSED),
        ({"Origin": NEIGHBOR}, REFUSED),
    ],
)
async def test_the_repeated_form_passes_without_same_site_cookies(proxy, changes, expected):
    headers = HIDDEN_FORM | {"Cookie": f"a=1; {ANY_SITE}; b=2"} | changes
    assert await proxy.send("shop", headers, request="POST /") == expected
    assert all(b"Cookie: a=1; b=2" in each.request.lines for each in proxy.host.received)
