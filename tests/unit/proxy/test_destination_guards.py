"""A guard protects its destination, whichever route, rewrite or method override leads there."""

import asyncio
import base64
import json
from typing import Any, cast

import pytest

from smartgw.features.apps.route_analysis import route_warnings
from smartgw.proxy.explain import ExplainRequest, Explanation
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.routing.table import DomainUpdate
from smartgw_hosts.http.heads import HeadLimits
from tests.support.cases.models import Client
from tests.support.in_process.local_plane import until
from tests.support.in_process.proxy import ADMITTED, InProcessProxy, bearer

Json = dict[str, Any]
STAFF = "10.0.0.1"
OFFICE = [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]
PASSWORD = [{"basic_auth": {"users": {"anna": hash_password(b"secret", bytes(16))}}}]
REST = {"name": "rest"}
FORM = "application/x-www-form-urlencoded"
UPSTREAMS = {
    "orders": {"app": "orders"},
    "denied": {"status": 403},
    "missing": {"status": 404},
    "legacy": {"urls": ["https://legacy.example"]},
    "v2": {"hosts": {"version": "*"}},
}


def route(name: str, match: Json, **fields: Any) -> Json:
    return {"name": name, "match": [match], **fields}


def rules(*routes: Json, **fields: Any) -> Json:
    return {"routes": list(routes), "upstreams": UPSTREAMS, **fields}


def rewrite(to: str) -> list[Json]:
    return [{"rewrite": {"to": to}}]


def moved(to: str, **match: Any) -> Json:
    return route("moved", match or {"prefix": "/"}, plugins=rewrite(to))


def guarded(to: str, **match: Any) -> Json:
    return route("guarded", match, plugins=OFFICE + rewrite(to))


def basic(password: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"anna:{password}".encode()).decode()}


ADMIN = route("admin", {"prefix": "/admin"}, plugins=OFFICE)
INTERNAL = guarded("/internal{rest}", prefix="/admin")
V1 = route("v1", {"prefix": "/v1"}, strip_path=True)
API = route("api", {"prefix": "/api"}, to="orders", strip_path=True)
CALLS = route("calls", {"prefix": "/v1"}, plugins=OFFICE)
MODELS = route("models", {"prefix": "/models"}, plugins=OFFICE)
DELETES = route("deletes", {"prefix": "/posts", "methods": ["DELETE"]}, plugins=OFFICE)


async def explained(gateway: InProcessProxy, app_id: str, request: str, client: str) -> str:
    method, target = request.split()
    query = ExplainRequest(f"{app_id}.apps.example", method, client, target, "")
    downstream = gateway.exchange(app_id, client=client).downstream
    now = asyncio.get_running_loop().time()
    result = await Explanation(gateway.proxy, query, now).build(downstream, HeadLimits(), 30)
    return cast("str", result["reason"] if result["outcome"] == "refused" else ADMITTED)


async def outcome(
    gateway: InProcessProxy, app_id: str, request: str, client: str = "192.0.2.1"
) -> str:
    """Send a request, and check that `explain` predicts its outcome."""
    result = await gateway.send(app_id, request=request, client=client)
    assert await explained(gateway, app_id, request, client) == result
    return result


@pytest.mark.parametrize(
    ("routes", "request_line", "expected"),
    [
        ([V1, ADMIN, REST], "GET /v1/admin/users", "ip_denied"),
        ([V1, ADMIN, REST], "GET /v1/admin.json", "ip_denied"),
        ([V1, ADMIN, REST], "GET /v1/ADMIN", "ambiguous_path"),
        ([V1, ADMIN, REST], "GET /v1//admin", "ip_denied"),
        ([V1, ADMIN, REST], "GET /v1/users", ADMITTED),
        ([V1, ADMIN], "GET /v1/users", ADMITTED),
        ([V1 | {"to": "v2"}, ADMIN], "GET /v1/admin", "ip_denied"),
        ([V1 | {"to": "legacy"}, ADMIN, REST], "GET /v1/admin", ADMITTED),
        ([V1 | {"to": "legacy"}, ADMIN | {"to": "legacy"}], "GET /v1/admin", "ip_denied"),
        ([V1, REST | {"plugins": OFFICE}], "GET /v1/users", "ip_denied"),
        ([V1, REST | {"to": "denied"}], "GET /v1/users", ADMITTED),
        ([V1, route("a", {"prefix": "/a"}, to="denied"), REST], "GET /v1/a", "not_allowed"),
        ([V1, route("a", {"prefix": "/a"}, to="missing"), REST], "GET /v1/a", "no_route"),
        ([V1, route("a", {"prefix": "/a", "clients": [STAFF]})], "GET /v1/a", "not_allowed"),
        (
            [route("old", {"prefix": "/old"}, plugins=rewrite("/admin{rest}")), ADMIN],
            "GET /old/users",
            "ip_denied",
        ),
        (
            [route("old", {"regex": "/old/(.*)"}, plugins=rewrite("/{1}")), ADMIN],
            "GET /old/admin",
            "ip_denied",
        ),
        (
            [route("up", {"path": "/up"}, plugins=rewrite("/admin/health")), ADMIN],
            "GET /up",
            "ip_denied",
        ),
        (
            [moved("/admin/up", path="/up"), ADMIN, route("x", {"path": "/admin/up"})],
            "GET /up",
            ADMITTED,
        ),
        ([moved("/healthz", path="/up"), REST | {"plugins": OFFICE}], "GET /up", ADMITTED),
        ([INTERNAL, REST], "GET /internal/users", "ip_denied"),
        ([INTERNAL, REST], "GET /internal", "ip_denied"),
        ([INTERNAL, REST], "GET //%49nternal;a/users", "ip_denied"),
        ([INTERNAL, REST], "GET /internal.json", "ip_denied"),
        ([INTERNAL, REST], "GET /internals", ADMITTED),
        ([INTERNAL, REST], "GET /docs/internal", ADMITTED),
        ([INTERNAL, REST | {"to": "legacy"}], "GET /internal", ADMITTED),
        ([INTERNAL, V1], "GET /v1/internal/users", "ip_denied"),
        ([INTERNAL, moved("/internal{rest}", prefix="/a")], "GET /a/users", "ip_denied"),
        ([INTERNAL, moved("/{page}", path="/a/{page}")], "GET /a/internal", "ip_denied"),
        ([INTERNAL, moved("/internal/up", path="/admin/up")], "GET /admin/up", ADMITTED),
        ([INTERNAL, route("up", {"path": "/internal/up"})], "GET /internal/up", ADMITTED),
        ([guarded("/admin{path}", hostnames=["admin.example"]), REST], "GET /admin/a", "ip_denied"),
        ([guarded("/a/{1}", regex="/admin/(.*)"), REST], "GET /a/users", "ip_denied"),
        ([guarded("/u/{id}/ban", path="/ban/{id}"), REST], "GET /u/1/ban", "ip_denied"),
        ([guarded("/u/{id}/ban", path="/ban/{id}"), REST], "GET /u/1", ADMITTED),
        ([guarded("/u/{id}", path="/b/{id}"), REST], "GET /u/1/photo", ADMITTED),
        ([guarded("/a/{f}", regex="/b/(?P<f>.*)"), REST], "GET /a/x/y", "ip_denied"),
        ([guarded("/stats", path="/admin"), REST], "GET /stats/", "ip_denied"),
        ([guarded("/stats", path="/admin"), REST], "GET /stats/public", ADMITTED),
        ([guarded("/a{rest}", prefix="/b", methods=["PUT"]), REST], "PUT /a", "ip_denied"),
        ([guarded("/a{rest}", prefix="/b", methods=["PUT"]), REST], "GET /a", ADMITTED),
        ([guarded("/a{path}", prefix="/admin"), moved("/a{path}")], "GET /users", ADMITTED),
        ([guarded("/a{path}", regex="/admin.*"), moved("/a{path}")], "GET /users", ADMITTED),
        (
            [guarded("/a{path}", prefix="/b"), moved("/a{rest}", prefix="/c")],
            "GET /c/b",
            "ip_denied",
        ),
        ([guarded("/index.html", prefix="/admin"), moved("/index.html")], "GET /a", ADMITTED),
        ([guarded("/index.php?p=admin", prefix="/admin"), REST], "GET /index.php", ADMITTED),
        ([guarded("/", prefix="/admin"), REST], "GET /", ADMITTED),
        ([ADMIN | {"strip_path": True}, REST], "GET /users", ADMITTED),
        ([V1, ADMIN, route("up", {"path": "/admin/up"})], "GET /v1/admin/up", ADMITTED),
        ([ADMIN, REST], "GET /admin.json", "ip_denied"),
        ([ADMIN, REST], "GET /admin%2Ejson", "ip_denied"),
        ([ADMIN, REST], "GET /admin.php/users", "ip_denied"),
        ([ADMIN, REST], "GET /admin.tar.gz", "ip_denied"),
        ([ADMIN, REST], "GET /Admin.json", "ambiguous_path"),
        ([ADMIN, REST], "GET /administrator.json", ADMITTED),
        ([ADMIN, REST], "GET /static/admin.css", ADMITTED),
        ([ADMIN, REST | {"to": "legacy"}], "GET /admin.json", ADMITTED),
        ([ADMIN, route("css", {"path": "/admin.css"}), REST], "GET /admin.css", ADMITTED),
        ([ADMIN, route("css", {"regex": r".*\.css"}), REST], "GET /admin.css", ADMITTED),
        ([ADMIN | {"match": [{"regex": "/admin(/.*)?"}]}, REST], "GET /admin.xml", "ip_denied"),
        ([CALLS, REST], "POST /chat/completions", "ip_denied"),
        ([CALLS, REST], "POST //Chat/%63ompletions/?a=1", "ip_denied"),
        ([CALLS, REST], "POST /EMBEDDINGS;a", "ip_denied"),
        ([CALLS, REST], "DELETE /responses/resp_1", "ip_denied"),
        ([CALLS, REST], "GET /messages", ADMITTED),
        ([CALLS, REST], "POST /users", ADMITTED),
        ([CALLS, REST | {"to": "legacy"}], "POST /embeddings", ADMITTED),
        ([CALLS | {"to": "legacy"}, REST], "POST /embeddings", ADMITTED),
        ([CALLS | {"to": "denied"}, REST], "POST /embeddings", "not_allowed"),
        ([CALLS, route("page", {"path": "/models"}), REST], "GET /models", ADMITTED),
        (
            [CALLS | {"match": [{"regex": "/v1/.*"}]}, route("any", {"regex": "/.*"})],
            "GET /models",
            "ip_denied",
        ),
        ([CALLS, route("any", {"path": "/{page}"})], "GET /models", "ip_denied"),
        ([CALLS, moved("{rest}", prefix="/ai")], "POST /ai/embeddings", "ip_denied"),
        ([guarded("/v1{rest}", prefix="/ai"), REST], "POST /embeddings", "ip_denied"),
        ([MODELS, REST], "GET /v1/models/7", "ip_denied"),
        ([MODELS, REST], "POST /v1/models/7", ADMITTED),
        ([MODELS, route("api", {"prefix": "/v1"}), REST], "GET /v1/models", ADMITTED),
        (
            [route("api", {"prefix": "/v1"}), REST | {"plugins": OFFICE}],
            "GET /v1/models",
            ADMITTED,
        ),
        ([DELETES, REST], "POST /posts/1?_method=DELETE", "ip_denied"),
        ([DELETES, REST], "POST /posts/1?a=1&%5Fmethod=delet%65", "ip_denied"),
        ([DELETES, REST], "POST /posts/1?.method=DELETE", "ip_denied"),
        ([DELETES, REST], "POST /posts/1?_method[]=DELETE", "ip_denied"),
        ([DELETES, REST], "POST /posts.json?_method=DELETE", "ip_denied"),
        ([DELETES, V1, REST], "POST /v1/posts/1?_method=DELETE", "ip_denied"),
        ([DELETES, REST], "POST /posts/1?_method=PATCH", ADMITTED),
        ([DELETES, REST], "POST /posts/1?pay_method=DELETE", ADMITTED),
        ([DELETES, REST], "POST /other?_method=DELETE", ADMITTED),
        ([route("w", {"methods": ["POST"]})], "POST /?_method=DELETE", "not_allowed"),
    ],
)
async def test_a_detour_within_an_app(routes: list[Json], request_line: str, expected: str) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", rules=rules(*routes))
    assert await outcome(gateway, "shop", request_line) == expected
    if expected == "ip_denied":
        assert await outcome(gateway, "shop", request_line, STAFF) == ADMITTED


@pytest.mark.parametrize(
    ("orders", "request_line", "expected"),
    [
        ({"callers": ["keys"]}, "GET /api/list", "unauthorized"),
        ({"callers": ["keys"], "exposure": "internal"}, "GET /api/list", ADMITTED),
        ({"rules": {"plugins": OFFICE}}, "GET /api/list", "ip_denied"),
        ({"rules": {"plugins": PASSWORD}}, "GET /api/list", "password_required"),
        ({"rules": {"plugins": [{"require_caller": {"any": True}}]}}, "GET /api", "unauthorized"),
        ({"rules": {"plugins": [{"body_limit": {"max_bytes": 1}}]}}, "GET /api", ADMITTED),
        ({"rules": rules(ADMIN, REST)}, "GET /api/list", ADMITTED),
        ({"rules": rules(ADMIN, REST)}, "GET /api/admin", "ip_denied"),
        ({"rules": rules(ADMIN, REST)}, "GET /api/admin.json", "ip_denied"),
        ({"rules": rules(CALLS, REST)}, "POST /api/embeddings", "ip_denied"),
        ({"rules": rules(CALLS, REST, literal_paths=True)}, "POST /api/embeddings", ADMITTED),
        ({"rules": rules(ADMIN, REST)}, "GET /api/%41dmin", "ambiguous_path"),
        ({"rules": rules(ADMIN, REST), "exposure": "internal"}, "GET /api/admin", "ip_denied"),
        ({"rules": rules(ADMIN | {"to": "denied"}, REST)}, "GET /api/admin", "not_allowed"),
        ({"rules": rules(DELETES, REST)}, "POST /api/posts?_method=DELETE", "ip_denied"),
        ({"rules": rules(route("a", {"clients": [STAFF]}))}, "GET /api", "no_route"),
        (
            {"rules": rules(ADMIN | {"strip_path": True}, REST | {"to": "legacy"})},
            "GET /api/users",
            "ip_denied",
        ),
        ({"rules": rules(INTERNAL, REST)}, "GET /api/internal/users", "ip_denied"),
        ({"rules": rules(INTERNAL, REST)}, "GET /api/list", ADMITTED),
        (
            {"rules": rules(ADMIN, REST, plugins=rewrite("/a{path}"))},
            "GET /api/a/admin",
            "ip_denied",
        ),
        ({"rules": rules(guarded("/?p=admin", prefix="/admin"), REST)}, "GET /api", "ip_denied"),
        ({"rules": {"plugins": [{"unknown": {}}]}}, "GET /api", "not_ready"),
    ],
)
async def test_a_route_to_another_app(orders: Json, request_line: str, expected: str) -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=rules(API, REST))
    gateway.put_app("orders", **orders)
    assert await outcome(gateway, "front", request_line) == expected
    assert await outcome(gateway, "front", "GET /admin") == ADMITTED
    if expected == "ip_denied":
        assert await outcome(gateway, "front", request_line, STAFF) == ADMITTED


@pytest.mark.parametrize(
    ("admin", "refusal"),
    [(ADMIN, "ip_denied"), (route("admin", {"prefix": "/admin"}, to="denied"), "not_allowed")],
)
async def test_guards_follow_a_rewrite_of_the_whole_app(admin: Json, refusal: str) -> None:
    gateway = InProcessProxy()
    old = moved("/a{rest}", prefix="/old")
    gateway.put_app("orders", rules=rules(admin, old, REST, plugins=rewrite("/a{path}")))
    gateway.put_app("front", rules=rules(API))
    assert await outcome(gateway, "orders", "GET /old/admin") == refusal
    assert await outcome(gateway, "front", "GET /api/a/admin") == refusal
    for path in ("/old/users", "/a/admin", "/users/admin"):
        assert await outcome(gateway, "orders", f"GET {path}") == ADMITTED
    assert await outcome(gateway, "front", "GET /api/a/users") == ADMITTED


async def test_an_override_header_meets_the_other_apps_guard() -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=rules(API))
    gateway.put_app("orders", rules=rules(DELETES, REST))
    headers = {"X_HTTP_Method_Override": "delete"}
    assert await gateway.send("front", headers, request="POST /api/posts") == "ip_denied"


@pytest.mark.parametrize(
    ("front_callers", "apps", "scope", "expected"),
    [
        ("anyone", ["orders"], "* /*", ADMITTED),
        ("anyone", ["orders"], "GET /list", ADMITTED),
        ("anyone", ["orders"], "GET /api/list", "not_allowed"),
        ("anyone", ["front"], "* /*", "not_allowed"),
        ("keys", ["front"], "* /*", "not_allowed"),
        ("keys", ["orders"], "* /*", "not_allowed"),
        ("keys", ["front", "orders"], "* /*", ADMITTED),
    ],
)
async def test_a_key_must_be_valid_for_the_destination(
    front_callers: str, apps: list[str], scope: str, expected: str
) -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=rules(API), callers=[front_callers])
    gateway.put_app("orders", callers=["keys"])
    key = gateway.put_key("ci", *apps, scopes=(scope,))
    assert await gateway.send("front", bearer(key), request="GET /api/list") == expected
    for exchange in gateway.host.received:
        assert key.encode() not in b"".join(exchange.request.lines)
        assert exchange.request.target == b"/api/list"
        assert exchange.vhost is not None
        assert exchange.vhost.app_id == "front"


async def test_a_guard_that_both_apps_have_needs_a_key_for_both() -> None:
    gateway = InProcessProxy()
    any_key = [{"require_caller": {"any": True}}]
    gateway.put_app("front", rules=rules(API, plugins=any_key))
    gateway.put_app("orders", rules={"plugins": any_key})
    for apps, expected in ((["front"], "not_allowed"), (["front", "orders"], ADMITTED)):
        key = gateway.put_key("ci", *apps)
        assert await gateway.send("front", bearer(key), request="GET /api") == expected


async def test_a_keys_scopes_cover_a_method_field() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", callers=["keys"])
    key = bearer(gateway.put_key("ci", "shop", scopes=("POST,PUT /*",)))
    assert await gateway.send("shop", key, request="POST /?_method=DELETE") == "not_allowed"
    assert await gateway.send("shop", key, request="POST /?_method=PUT") == ADMITTED
    assert await post(gateway, [b"_method=DELETE"], FORM, headers=key) == "not_allowed"


@pytest.mark.parametrize("to", [{"hosts": 1, "orders": 1}, {"hosts": 1, "orders": 1_000}])
async def test_a_split_passes_over_an_app_that_refuses_the_request(to: Json) -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=rules({"name": "all", "to": to, "split": "requests"}))
    gateway.put_app("orders", rules={"plugins": OFFICE})
    for client, expected in (("192.0.2.1", {"front"}), (STAFF, {"orders"})):
        gateway.host.received.clear()
        for _ in range(25):
            assert await gateway.send("front", client=client) == ADMITTED
        reached = {each.target.app_id for each in gateway.host.received if each.target}
        assert reached >= expected if client == STAFF else reached == expected


@pytest.mark.parametrize(("client", "expected"), [("192.0.2.1", "no_upstream"), (STAFF, ADMITTED)])
async def test_a_fallback_has_its_guards(client: str, expected: str) -> None:
    gateway = InProcessProxy()
    document = rules({"name": "all", "to": {"none": 1_000_000, "orders": 1}})
    document["upstreams"] = UPSTREAMS | {"none": {"hosts": {"version": "9"}}}
    gateway.put_app("front", rules=document)
    gateway.put_app("orders", rules={"plugins": OFFICE})
    assert await gateway.send("front", client=client) == expected


@pytest.mark.parametrize(
    ("password", "expected"), [("secret", ADMITTED), ("x", "password_required")]
)
async def test_the_destinations_password_is_checked(password: str, expected: str) -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=rules(API))
    gateway.put_app("orders", rules={"plugins": PASSWORD})
    exchange = gateway.exchange("front", basic(password), request="GET /api/list")
    gateway.proxy.accept(exchange)
    await until(lambda: exchange.ended or gateway.host.received)
    assert await gateway.outcome(exchange) == expected
    await gateway.proxy.filters.plugins.stop()


@pytest.mark.parametrize("guard", [{"callers": ["keys"]}, {"rules": {"plugins": OFFICE}}])
async def test_a_new_guard_ends_an_open_request_from_another_app(guard: Json) -> None:
    gateway = InProcessProxy()
    gateway.put_app("front", rules=rules(API))
    gateway.put_app("orders")
    assert await gateway.send("front", request="GET /api/events") == ADMITTED
    (exchange,) = gateway.host.received
    gateway.authenticator.watch.check_now(exchange)
    assert not exchange.ended
    gateway.put_app("orders", **guard)
    gateway.authenticator.watch.check_now(exchange)
    assert exchange.ended


@pytest.mark.parametrize(
    ("gpu", "expected"),
    [
        ({"callers": ["keys"]}, ADMITTED),
        ({"callers": ["keys"], "exposure": "public"}, "not_allowed"),
        ({"rules": {"plugins": OFFICE}}, "ip_denied"),
    ],
)
async def test_a_catalog_call_meets_the_guards_of_its_deployment(gpu: Json, expected: str) -> None:
    gateway = InProcessProxy()
    gateway.put_app("gpu", **{"exposure": "internal"} | gpu)
    catalog = {"models": {"chat": [{"id": "gpu", "app": "gpu"}]}}
    gateway.put_app("shop", callers=["keys"], protocol="llm", catalog=catalog)
    key = bearer(gateway.put_key("ci", "shop"))
    body = json.dumps({"model": "chat", "messages": []}).encode()
    result = await post(gateway, [body], "application/json", "/v1/chat/completions", key)
    assert result == expected


async def post(
    gateway: InProcessProxy,
    parts: list[bytes],
    media_type: str,
    path: str = "/posts/1",
    headers: dict[str, str] | None = None,
    client: str = "192.0.2.1",
) -> str:
    fields = {"Content-Length": str(sum(map(len, parts))), **(headers or {})}
    if media_type:
        fields["Content-Type"] = media_type
    exchange = gateway.exchange("shop", fields, request=f"POST {path}", client=client, body=True)
    gateway.proxy.accept(exchange)
    for part in parts:
        if not exchange.ended:
            gateway.proxy.body(exchange, part)
    if not exchange.ended:
        gateway.proxy.body_end(exchange, [])
    result = await gateway.outcome(exchange)
    return result if exchange.reason is None else exchange.reason.value


def multipart(name: str, value: str) -> bytes:
    return f"--b\r\nContent-Disposition: form-data; {name}\r\n\r\n{value}\r\n--b--\r\n".encode()


MULTIPART = "multipart/form-data; boundary=b"


@pytest.mark.parametrize(
    ("media_type", "body", "is_delete"),
    [
        (FORM, b"title=a&_method=DELETE", True),
        (FORM, b"_method=delete&title=a", True),
        (FORM, b"_method=patch&%5f%6Dethod=%44ELETE", True),
        (FORM, b"+_method=DELETE", True),
        ("", b"_method=DELETE", True),
        (MULTIPART, multipart('name="_method"', "delete"), True),
        (MULTIPART, multipart("NAME=_method\r\nX: " + "x" * 600, "patch"), True),
        ("application/json", rb'{"a": 1, "\u005fmethod" : "DELETE"}', True),
        (FORM, b"title=a&text=b", False),
        (FORM, b"_method=patch&text=delete", False),
        (FORM, b"_method=&pay_method=DELETE&text=%26_method%3DDELETE", False),
        (MULTIPART, multipart('name="_method"', "patch"), False),
        (MULTIPART, multipart('name="page"', '<input name="_method" value="delete">'), False),
        ("application/json", b'{"text": "_method", "method": "DELETE"}', False),
        ("text/plain", b"_method=DELETE", False),
    ],
)
async def test_a_method_field_in_the_body(media_type: str, body: bytes, is_delete: bool) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", rules=rules(DELETES, REST))
    for parts in ([body], [bytes([byte]) for byte in body]):
        assert await post(gateway, parts, media_type) == ("ip_denied" if is_delete else ADMITTED)
    assert not (is_delete and gateway.host.received)
    assert await post(gateway, [body], media_type, client=STAFF) == ADMITTED
    assert await post(gateway, [body], media_type, path="/other") == ADMITTED


async def test_a_compressed_form_counts_as_every_method() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", rules=rules(DELETES, REST))
    assert await post(gateway, [b"x"], FORM, headers={"Content-Encoding": "gzip"}) == "ip_denied"
    gzipped = await post(gateway, [b"x"], "application/json", headers={"Content-Encoding": "gzip"})
    assert gzipped == ADMITTED


@pytest.mark.parametrize("secret", ["headers", "cookies", "query"])
async def test_a_route_for_those_who_know_a_secret_is_restricted(secret: str) -> None:
    gateway = InProcessProxy()
    gateway.put_app(
        "shop", rules=rules(route("a", {secret: {"key": "1"}}), REST | {"to": "denied"})
    )
    headers = {"Key": "1", "Cookie": "key=1"}
    assert await gateway.send("shop", headers, request="GET /?key=1") == ADMITTED
    routed = gateway.host.received[0].routed
    assert routed is not None
    assert routed.is_restricted


SHOP_ADMIN = route("admin", {"hostnames": ["shop.example"], "prefix": "/admin"}, plugins=OFFICE)
STAFF_SITE = route("staff", {"hostnames": ["staff.example"]}, plugins=OFFICE)
TO_SHOP = {"upstreams": {"shop": {"app": "shop"}}}
HERE = {"hostnames": ["shop.apps.example"]}


def matching(**match: Any) -> Json:
    return SHOP_ADMIN | {"match": [match]}


@pytest.mark.parametrize(
    ("routes", "request_line", "expected"),
    [
        ([SHOP_ADMIN, REST], "GET /admin/users", "ip_denied"),
        ([SHOP_ADMIN, REST], "GET /admin.json", "ip_denied"),
        ([SHOP_ADMIN, REST], "GET /%61dmin", "ip_denied"),
        ([SHOP_ADMIN, REST], "GET /Admin", "ambiguous_path"),
        ([SHOP_ADMIN, V1], "GET /v1/admin", "ip_denied"),
        ([SHOP_ADMIN | {"plugins": [], "to": "denied"}, REST], "GET /admin", "not_allowed"),
        (
            [matching(hostnames=["*.shop.example"], prefix="/admin"), REST],
            "GET /admin",
            "ip_denied",
        ),
        ([matching(sni=["shop.example"], prefix="/admin"), REST], "GET /admin", "ip_denied"),
        ([matching(hostnames=["shop.example"], regex="/a.*"), REST], "GET /admin", "ip_denied"),
        ([SHOP_ADMIN, route("blog", HERE | {"prefix": "/blog"}), REST], "GET /admin", "ip_denied"),
        ([SHOP_ADMIN, STAFF_SITE, REST], "GET /admin", "ip_denied"),
        ([SHOP_ADMIN, REST], "GET /docs/admin", ADMITTED),
        ([SHOP_ADMIN, REST | {"to": "legacy"}], "GET /admin", ADMITTED),
        ([SHOP_ADMIN, route("here", HERE), REST], "GET /admin", "ip_denied"),
        ([SHOP_ADMIN, route("here", HERE), REST], "GET /", ADMITTED),
        ([SHOP_ADMIN, route("here", HERE | {"regex": "/.*"}), REST], "GET /admin", "ip_denied"),
        ([SHOP_ADMIN, route("here", HERE | {"prefix": "/{page}"})], "GET /admin", "ip_denied"),
        ([SHOP_ADMIN, route("here", HERE | {"prefix": "/admin"})], "GET /admin", ADMITTED),
        ([SHOP_ADMIN, route("up", HERE | {"path": "/admin/up"})], "GET /admin/up", ADMITTED),
        (
            [
                matching(hostnames=["shop.example"], prefix="/api/admin"),
                route("api", HERE | {"prefix": "/api"}),
            ],
            "GET /api/admin",
            "ip_denied",
        ),
        ([SHOP_ADMIN, route("own", {"prefix": "/admin"}), REST], "GET /admin", ADMITTED),
        ([SHOP_ADMIN, route("up", {"path": "/admin/up"}), REST], "GET /admin/up", ADMITTED),
        (
            [SHOP_ADMIN, route("up", {"hostnames": ["shop.example"], "path": "/admin/up"}), REST],
            "GET /admin/up",
            ADMITTED,
        ),
        (
            [matching(hostnames=["shop.example"], prefix="/posts", methods=["DELETE"]), REST],
            "GET /posts",
            ADMITTED,
        ),
        ([STAFF_SITE, REST], "GET /", ADMITTED),
        (
            [STAFF_SITE, matching(hostnames=["staff.example"], prefix="/api"), REST],
            "GET /api",
            ADMITTED,
        ),
    ],
)
async def test_a_guard_that_names_another_hostname(
    routes: list[Json], request_line: str, expected: str
) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", rules=rules(*routes))
    gateway.put_app("front", rules=rules({"name": "all", "to": "shop"}) | TO_SHOP)
    assert await outcome(gateway, "shop", request_line) == expected
    if expected == "ip_denied":
        assert await outcome(gateway, "shop", request_line, STAFF) == ADMITTED
        if routes[-1] is REST:
            assert await outcome(gateway, "front", request_line) == expected


@pytest.mark.parametrize("hostname", ["www.example", "customer.example"])
async def test_a_guard_for_staging_leaves_production_open(hostname: str) -> None:
    gateway = InProcessProxy()
    api = matching(hostnames=["staging.example"], prefix="/api")
    gateway.put_app("shop", rules=rules(api, V1, REST))
    for name in ("staging.example", hostname):
        gateway.put_update(DomainUpdate(name, "shop", is_labeled=name != "customer.example"))
    for path in ("/api/orders", "/api.json", "/v1/api"):
        assert await gateway.send("shop", request=f"GET {path}", hostname=hostname) == ADMITTED
        for guarded_name in ("staging.example", "shop.apps.example", "SHOP.apps.example.:443"):
            result = await gateway.send("shop", request=f"GET {path}", hostname=guarded_name)
            assert result == "ip_denied"
    routed = gateway.host.received[0].routed
    assert routed is not None
    assert not routed.is_indirect, "production's requests need no second look"


@pytest.mark.parametrize(
    ("routes", "is_warned"),
    [
        ([SHOP_ADMIN, REST], True),
        ([ADMIN, REST], False),
        ([STAFF_SITE, REST], False),
        ([SHOP_ADMIN, REST | {"plugins": OFFICE}], False),
        ([SHOP_ADMIN, REST | {"to": "legacy"}], False),
        ([SHOP_ADMIN, route("own", {"prefix": "/admin"}), REST], False),
    ],
)
async def test_a_guard_that_leaves_hostnames_open_gets_a_warning(
    routes: list[Json], is_warned: bool
) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", rules=rules(*routes))
    app = gateway.proxy.targets.snapshot.app("shop")
    assert app is not None
    assert app.config.rules is not None
    assert [each.route for each in route_warnings(app.config.rules)] == ["admin"] * is_warned


async def test_a_public_hostname_can_hide_a_page_of_the_private_ones() -> None:
    gateway = InProcessProxy()
    hidden = SHOP_ADMIN | {"plugins": [], "to": "missing"}
    public = route("public", {"hostnames": ["shop.example"]})
    gateway.put_app("shop", rules=rules(hidden, public, REST | {"plugins": OFFICE}))
    assert await outcome(gateway, "shop", "GET /admin", STAFF) == ADMITTED
    assert await outcome(gateway, "shop", "GET /admin") == "ip_denied"


@pytest.mark.parametrize(
    ("had_one_spelling", "has_one_spelling", "expected"),
    [(True, True, ADMITTED), (True, False, "no_upstream"), (False, True, "ip_denied")],
)
async def test_a_guard_on_v1_while_the_host_restarts(
    had_one_spelling: bool, has_one_spelling: bool, expected: str
) -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", rules=rules(CALLS, REST))
    gateway.proxy.targets.waiter.set_timeout(20)
    gateway.put_host("shop", one_spelling=had_one_spelling)
    gateway.put_host("shop", routed=False)
    exchange = gateway.exchange("shop", request="GET /models")
    gateway.proxy.accept(exchange)
    assert gateway.proxy.counters.restart_waits == had_one_spelling
    gateway.put_host("shop", one_spelling=has_one_spelling)
    client = cast("Client", exchange.downstream)
    await until(lambda: client.status or gateway.host.received)
    assert await gateway.outcome(exchange) == expected


@pytest.mark.parametrize(
    ("has_one_spelling", "expected"), [(True, ADMITTED), (False, "no_upstream")]
)
async def test_a_catalog_call_meets_the_guards_of_a_host_that_restarts_as_a_model_server(
    has_one_spelling: bool, expected: str
) -> None:
    gateway = InProcessProxy()
    chat = route("chat", {"prefix": "/chat"}, plugins=OFFICE)
    gateway.put_app("gpu", exposure="internal", rules=rules(chat, REST))
    catalog = {"models": {"chat": [{"id": "gpu", "app": "gpu"}]}}
    gateway.put_app("shop", protocol="llm", callers=["keys"], catalog=catalog)
    gateway.proxy.targets.waiter.set_timeout(20)
    gateway.put_host("gpu", one_spelling=True)
    gateway.put_host("gpu", routed=False)
    body = json.dumps({"model": "chat", "messages": []}).encode()
    fields = {"Content-Length": str(len(body)), "Content-Type": "application/json"}
    fields |= bearer(gateway.put_key("ci", "shop"))
    exchange = gateway.exchange("shop", fields, request="POST /v1/chat/completions", body=True)
    gateway.proxy.accept(exchange)
    gateway.proxy.body(exchange, body)
    gateway.proxy.body_end(exchange, [])
    client = cast("Client", exchange.downstream)
    await until(lambda: client.status or gateway.proxy.counters.restart_waits)
    gateway.put_host("gpu", one_spelling=has_one_spelling)
    await until(lambda: client.status or gateway.host.received)
    assert (exchange.reason or await gateway.outcome(exchange)) == expected
