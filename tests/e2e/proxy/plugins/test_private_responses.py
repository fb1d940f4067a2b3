"""Shared caches cannot store a response that only some visitors may get."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import bcrypt
import pytest

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.plugin_gateway import PluginGateway

PUBLIC = "public, max-age=60, s-maxage=600"
CDN_HEADERS = ("CDN-Cache-Control", "Surrogate-Control", "Edge-Control", "X-Accel-Expires")
HERE = ["127.0.0.0/8"]
ELSEWHERE = ["192.0.2.0/24"]
OFFICE = {"ip_filter": {"allow": HERE}}
FILE = {"respond": {"status": 200, "body": "hello"}}
TO_LOGIN = {"redirect": {"to": "https://login.example.com/"}}
USERS = {"ann": bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()}
WITH_KEY = {"name": "key", "match": [{"headers": {"x-key": "sesame"}}]}
WITHOUT_KEY = {"name": "keyless", "match": [{"headers": {"x-key": None}}]}


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    with PluginGateway(tmp_path_factory.mktemp("private")) as gateway:
        (gateway.plugin_dir / "guard.py").write_text("def before_request(request): pass")
        yield gateway


def cacheable(connection: Connection, request: Request) -> None:
    status = "304 Not Modified" if request.header("if-none-match") else "200 OK"
    lines = [f"{name}: max-age=600" for name in CDN_HEADERS]
    connection.reply(b"", status, f"Cache-Control: {PUBLIC}", *lines)


def caching(response: RawResponse) -> tuple[int, str, list[str]]:
    for_cdns = [name for name in CDN_HEADERS if response.header(name.lower())]
    return response.status, response.header("cache-control"), for_cdns


def check(plugged: PluginGateway, rules: Any, *, is_private: bool) -> None:
    host = plugged.app(rules, per_request(cacheable))
    expected = ("private, max-age=60", []) if is_private else (PUBLIC, [*CDN_HEADERS])
    for status, lines in ((200, []), (304, ['If-None-Match: "1"'])):
        response = plugged.gateway.request(host.hostname, "/a/b", "GET", "X-Key: sesame", *lines)
        assert caching(response) == (status, *expected)


@pytest.mark.parametrize(
    "rules",
    [
        [OFFICE],
        [{"respond": {"status": 403, "except": HERE}}],
        [{"respond": {"except": HERE}}],
        [{"python": {"file": "guard.py"}}],
        {"routes": [{"name": "office", "plugins": [OFFICE]}]},
        {"routes": [{"name": "office", "match": [{"clients": HERE}]}, {"name": "rest"}]},
        {"routes": [WITH_KEY]},
        {"routes": [WITH_KEY, {"name": "rest", "plugins": [{"respond": {"status": 403}}]}]},
        {"routes": [WITH_KEY, {"name": "rest", "plugins": [TO_LOGIN]}]},
        {"routes": [WITH_KEY, {"name": "soon", "plugins": [FILE]}]},
        {"routes": [{**WITHOUT_KEY, "plugins": [TO_LOGIN]}, {"name": "rest"}]},
    ],
    ids=str,
)
def test_a_response_for_some_visitors_is_private(plugged: PluginGateway, rules: Any) -> None:
    check(plugged, rules, is_private=True)


def test_a_response_that_a_login_service_allowed_is_private(plugged: PluginGateway) -> None:
    with closing(Upstream(per_request(cacheable))) as service:
        host = plugged.app(
            [{"forward_auth": {"url": f"http://127.0.0.1:{service.port}"}}], per_request(cacheable)
        )
        assert caching(plugged.gateway.request(host.hostname)) == (200, "private, max-age=60", [])


@pytest.mark.parametrize(
    "rules",
    [
        {},
        [{"ip_filter": {"deny": ELSEWHERE}}, {"body_limit": {"max_bytes": 10}}],
        [{"ip_filter": {"allow": ["0.0.0.0/0"]}}],
        {"routes": [WITH_KEY, {"name": "rest"}]},
        {"routes": [{"name": "x", "match": [{"prefix": "/x"}], "plugins": [FILE]}, {"name": "y"}]},
        {
            "routes": [
                {"name": "x", "match": [{"prefix": "/x"}], "plugins": [OFFICE]},
                {"name": "y"},
            ]
        },
    ],
    ids=str,
)
def test_a_public_site_stays_cacheable(plugged: PluginGateway, rules: Any) -> None:
    check(plugged, rules, is_private=False)


def test_a_path_that_sign_in_exempts_stays_cacheable(plugged: PluginGateway) -> None:
    check(plugged, [{"sign_in": {"users": USERS, "exempt": ["/a"]}}], is_private=False)


def test_a_fixed_response_is_private_only_behind_a_guard(plugged: PluginGateway) -> None:
    cached = {"headers": {"response": {"set": {"Cache-Control": PUBLIC}}}}
    for plugins, expected in (([OFFICE, FILE], "private, max-age=60"), ([FILE, OFFICE], PUBLIC)):
        host = plugged.app([cached, *plugins])
        assert caching(plugged.gateway.request(host.hostname)) == (200, expected, [])
