"""Over real sockets: how the built-in plugins affect requests and responses."""

import json
import os
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
    respond_raw,
)
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Host, wait_for_log_entries, wait_until
from tests.support.gateways.plugin_gateway import PluginGateway
from tests.support.processes.servers import WAIT_TIMEOUT, Valkey

APP_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nX-Own: 1\r\nVary: Accept\r\n\r\nok"


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    """A gateway whose apps have plugins."""
    with PluginGateway(tmp_path_factory.mktemp("plugged")) as plugged:
        yield plugged


def send_request(
    plugged: PluginGateway, host: Host, path: str = "/", *fields: str, **kwargs: Any
) -> RawResponse:
    """Send a request to the host's app."""
    return plugged.gateway.request(
        host.hostname, path, kwargs.pop("method", "GET"), *fields, **kwargs
    )


def received_headers(answer: RawResponse) -> dict[str, list[str]]:
    """Return the headers that the app received, keyed by lowercase name."""
    by_name: dict[str, list[str]] = {}
    for name, value in json.loads(answer.body)["headers"]:
        by_name.setdefault(name.lower(), []).append(value)
    return by_name


def test_headers_plugin(plugged: PluginGateway) -> None:
    """Headers are set, added, defaulted and removed, however the client spells them."""
    request = {
        "set": {"X-User": "gateway"},
        "add": {"X-Tag": "b"},
        "default": {"X-Lang": "en", "X-Tag": "no"},
        "remove": ["X-Secret"],
    }
    host = plugged.app([{"headers": {"request": request}}])
    sent = ("X_User: mallory", "x-user: mallory", "X-Tag: a", "X.Secret: 1", "User-Agent: me")
    fields = received_headers(send_request(plugged, host, "/", *sent))
    assert fields["x-user"] == ["gateway"]
    assert fields["x-tag"] == ["a", "b"]
    assert fields["x-lang"] == ["en"]
    assert fields["user-agent"] == ["me"]
    assert not {"x_user", "x.secret"} & set(fields)


def test_response_header_is_set_on_every_response(plugged: PluginGateway) -> None:
    """Responses go through the plugins in reverse order, including errors and plugin
    responses.
    """
    secure = {"headers": {"response": {"set": {"X-Frame-Options": "DENY"}, "remove": ["X-Own"]}}}
    routes = [
        {"name": "app", "match": [{"path": "/"}]},
        {"name": "closed", "match": [{"path": "/closed"}], "plugins": [{"respond": {}}]},
    ]
    host = plugged.app({"routes": routes, "plugins": [secure]}, respond_raw(APP_RESPONSE))
    for path, status in (("/", 200), ("/closed", 503), ("/nothing", 404)):
        answer = send_request(plugged, host, path)
        assert (answer.status, answer.header("x-frame-options")) == (status, "DENY")
        assert answer.header("x-own") == ""
        assert answer.header("x-request-id")
    plugged.put(host.app, "", {"state": "suspended"})
    assert send_request(plugged, host).header("x-frame-options") == "DENY"


def test_plugin_can_respond_directly(plugged: PluginGateway) -> None:
    """The first plugin that responds wins, and the request never reaches the app."""
    local = {"respond": {"status": 418, "body": "<h1>Closed", "retry_after": 60}}
    others = {"respond": {"except": ["127.0.0.0/8"]}}
    moved = {"redirect": {"to": "/new{rest}{query}", "status": 308}}
    routes = [
        {"name": "tea", "match": [{"path": "/tea"}], "plugins": [others, local]},
        {"name": "old", "match": [{"prefix": "/old"}], "plugins": [moved, local]},
        {
            "name": "far",
            "match": [{"path": "/far"}],
            "plugins": [{"ip_filter": {"allow": ["::1"]}}],
        },
    ]
    host = plugged.app({"routes": routes})
    answer = send_request(plugged, host, "/tea")
    assert (answer.status, answer.body, answer.header("retry-after")) == (418, b"<h1>Closed", "60")
    assert answer.header("content-type") == "text/html; charset=utf-8"
    answer = send_request(plugged, host, "/old/x?y=1")
    assert (answer.status, answer.header("location")) == (308, "/new/x?y=1")
    answer = send_request(plugged, host, "/far")
    assert (answer.status, plugged.reason(answer.body)) == (403, "ip_denied")
    assert host.upstream.requests == []


def test_redirect_location_cannot_be_manipulated(plugged: PluginGateway) -> None:
    """A client's path cannot redirect to another site or add a query parameter."""
    rows = {
        "{rest}": [("//evil.example", "/evil.example"), ("/\\evil.example", "/evil.example")],
        "/{id}{query}": [("?a=//b", "/7&?a=//b"), ("", "/7&")],
        "https://a.example{rest}": [("", "https://a.example"), ("//x", "https://a.example//x")],
        "/?id={id}": [("?id=1", "/?id=7%26")],
        "https://a.example/?back=https://{host}{path}{query}": [
            ("/x?a=1&b=2", "https://a.example/?back=https://HOST/0/7%2526/x%3Fa%3D1%26b%3D2")
        ],
    }
    routes = [
        {
            "name": f"r{number}",
            "match": [{"prefix": f"/{number}/{{id}}"}],
            "plugins": [{"redirect": {"to": destination}}],
        }
        for number, destination in enumerate(rows)
    ]
    host = plugged.app({"routes": routes, "literal_paths": True})
    for number, cases in enumerate(rows.values()):
        for rest, location in cases:
            by_name = send_request(plugged, host, f"/{number}/7%26{rest}").header("location")
            expected = location.replace("HOST", host.hostname).replace("/0/", f"/{number}/")
            assert by_name == expected


def test_a_large_body_is_refused(plugged: PluginGateway) -> None:
    """The body is rejected up front by its Content-Length, or as soon as it exceeds the
    limit.
    """
    host = plugged.app([{"body_limit": {"max_bytes": 1_000}}])
    assert (
        json.loads(send_request(plugged, host, method="PUT", body=b"x" * 1_000).body)["body"]
        == 1_000
    )
    answer = send_request(plugged, host, method="PUT", body=b"x" * 1_001)
    assert (answer.status, plugged.reason(answer.body)) == (413, "body_too_large")
    with plugged.gateway.downstream() as client:
        head = f"PUT / HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head.encode(), b"258\r\n" + b"x" * 600 + b"\r\n")
        client.send(b"258\r\n" + b"x" * 600 + b"\r\n")
        assert client.read_response("PUT").status == 413


def test_the_body_limit_applies_after_an_early_response(plugged: PluginGateway) -> None:
    has_ended = threading.Event()

    def accept(connection: Connection, request: Request) -> None:
        connection.reply(b"", "202 Accepted")
        try:
            connection.read_body(request)
        finally:
            has_ended.set()

    host = plugged.app([{"body_limit": {"max_bytes": 1_000}}], per_request(accept))
    with plugged.gateway.downstream() as client:
        head = f"PUT / HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head.encode())
        assert client.read_response("PUT").status == 202
        client.send(b"3e9\r\n" + b"x" * 1_001 + b"\r\n0\r\n\r\n")
        assert client.closed()
    assert has_ended.wait(WAIT_TIMEOUT)
    assert not host.upstream.requests[0].complete


def test_timeout_and_error_page(plugged: PluginGateway) -> None:
    """A route can have its own timeout and a custom error page."""

    def never_respond(connection: Connection, request: Request) -> None:
        connection.receive()

    page = {"error": {"504": "<h1>Come back later"}}
    host = plugged.app([page, {"timeout": {"seconds": 1}}], per_request(never_respond))
    answer = send_request(plugged, host, "/", "Accept: text/html")
    assert (answer.status, answer.body) == (504, b"<h1>Come back later")
    assert answer.header("content-type") == "text/html; charset=utf-8"


def test_basic_auth(plugged: PluginGateway) -> None:
    """Without the correct name and password, the response is a 401 with a realm."""
    hashed = hash_password("sésame".encode(), os.urandom(16))
    host = plugged.app([{"basic_auth": {"users": {"anna": hashed}, "realm": "staging"}}])

    def with_password(text: str) -> RawResponse:
        return send_request(
            plugged, host, "/", f"Authorization: Basic {b64encode(text.encode()).decode()}"
        )

    answer = send_request(plugged, host)
    assert (answer.status, plugged.reason(answer.body)) == (401, "password_required")
    assert answer.header("www-authenticate") == 'Basic realm="staging", charset="UTF-8"'
    assert [with_password(text).status for text in ("anna:sesame", "eve:sésame", "")] == [401] * 3
    assert [with_password("anna:sésame").status for _ in range(2)] == [200, 200]
    assert len(host.upstream.requests) == 2


def test_rate_limit_plugin(plugged: PluginGateway) -> None:
    """The limit is per caller, and routes that use the same plugin entry share it."""
    limit = {"rate_limit": {"requests": 3, "window": 3_600}}
    routes = [
        {"name": name, "match": [{"path": f"/{name}"}], "plugins": [limit]} for name in ("a", "b")
    ]
    routes.append({"name": "free", "match": [{"path": "/free"}]})
    host = plugged.app({"routes": routes})
    assert [send_request(plugged, host, path).status for path in ("/a", "/b", "/a", "/b")] == [
        200
    ] * 3 + [429]
    answer = send_request(plugged, host, "/a")
    assert plugged.reason(answer.body) == "rate_limited"
    assert answer.header("ratelimit-policy") == '"route";q=3;w=3600'
    assert int(answer.header("retry-after")) > 3_500
    assert send_request(plugged, host, "/free").status == 200


def test_limits_with_many_windows(plugged: PluginGateway) -> None:
    """Each limit is counted separately, regardless of how many window sizes there are."""
    routes = [
        {
            "name": f"r{number}",
            "match": [{"path": f"/{number}"}],
            "plugins": [{"rate_limit": {"requests": 1, "window": 3_000 + number}}],
        }
        for number in range(70)
    ]
    host = plugged.app({"routes": routes})
    statuses = [
        send_request(plugged, host, f"/{number}").status for _ in range(2) for number in range(70)
    ]
    assert statuses == [200] * 70 + [429] * 70


def test_rate_limit_is_shared_across_workers(tmp_path: Path) -> None:
    """Like the limits in section 6, the count is exact and shared: two processes admit 5 in
    total.
    """
    with Valkey() as valkey:
        redis_settings = {"servers": [f"valkey://127.0.0.1:{valkey.port}"], "timeout": 1}
        with PluginGateway(
            tmp_path, {"redis": redis_settings, "processes": {"workers": 2}}
        ) as two_workers:
            host = two_workers.app([{"rate_limit": {"requests": 5, "window": 3_600}}])
            wait_until(
                lambda: two_workers.gateway.request(host.hostname, "/", "OPTIONS").status == 200
            )
            statuses = [two_workers.gateway.request(host.hostname).status for _ in range(20)]
            passed = len(host.upstream.requests)
    assert (passed, statuses[-1]) == (5, 429)


# ---- forward_auth ----


def login(connection: Connection, request: Request) -> None:
    """Act like Authelia: return 200 with user headers if the cookie is present,
    otherwise redirect.
    """
    if request.header("cookie") == "session=1":
        fields = ("Remote-User: anna", "Set-Cookie: session=2; Path=/", "X-Other: 1")
        connection.reply(b"", "200 OK", *fields)
    else:
        uri = f"{request.header('x-forwarded-proto')}://{request.header('x-forwarded-host')}"
        redirect = f"Location: https://login.test/?rd={uri}{request.header('x-forwarded-uri')}"
        connection.reply(b"Found", "302 Found", redirect, "X-RateLimit-Limit: 7")


@pytest.fixture(scope="module")
def service() -> Iterator[Upstream]:
    """A forward auth service."""
    service = Upstream(per_request(login))
    yield service
    service.close()


def test_forward_auth_allows_or_denies(plugged: PluginGateway, service: Upstream) -> None:
    """A 2xx admits the request with the configured headers. Other responses go to the
    client.
    """
    auth = {"url": f"http://127.0.0.1:{service.port}/verify?a=b", "copy_headers": ["Remote-User"]}
    host = plugged.app([{"forward_auth": auth}])
    answer = send_request(plugged, host, "/page?x=1")
    redirect = f"https://login.test/?rd=http://{host.hostname}/page?x=1"
    assert (answer.status, answer.header("location"), answer.body) == (302, redirect, b"Found")
    assert answer.header("x-ratelimit-limit") != "7"
    sent = ("Cookie: session=1", "Remote_User: eve", "Remote-User: eve")
    answer = send_request(plugged, host, "/up", *sent, method="POST", body=b"x" * 100_000)
    assert json.loads(answer.body)["body"] == 100_000
    fields = received_headers(answer)
    assert fields["remote-user"] == ["anna"]
    assert not {"remote_user", "x-other"} & set(fields)
    assert answer.header("set-cookie") == "session=2; Path=/"
    auth_request = service.requests[-1]
    assert (auth_request.method, auth_request.raw_target) == ("GET", b"/verify?a=b")
    assert auth_request.header("x-forwarded-method") == "POST"
    assert auth_request.header("x-forwarded-for") == "127.0.0.1"
    assert not auth_request.header_values("content-length")


@pytest.mark.parametrize("path", ["/open/../admin", "/open/%2e%2E/a", "/a%5c..%5cb", "/..;a/b"])
def test_ambiguous_path_is_not_sent_to_auth_service(
    plugged: PluginGateway, service: Upstream, path: str
) -> None:
    """An ambiguous path is not sent to the auth service, which might misread it."""
    auth = {"forward_auth": {"url": f"http://127.0.0.1:{service.port}"}}
    host, before = plugged.app([auth]), len(service.requests)
    answer = send_request(plugged, host, path, "Cookie: session=1")
    assert (answer.status, plugged.reason(answer.body)) == (400, "ambiguous_path")
    assert send_request(plugged, host, "/.well-known/a.b%20c", "Cookie: session=1").status == 200
    assert len(service.requests) == before + 1


def test_auth_service_gets_no_spoofed_request_headers(
    plugged: PluginGateway, service: Upstream
) -> None:
    """Client-supplied headers that describe the request never reach the auth service.

    Authelia prefers such headers to the gateway's, and trusted proxies relay them from clients.
    """
    fields = {"X-Original-URL": "https://a.test/open", "X-Original-Method": "OPTIONS"}
    auth = {"forward_auth": {"url": f"http://127.0.0.1:{service.port}"}}
    host = plugged.app([{"headers": {"request": {"set": fields}}}, auth])
    assert send_request(plugged, host).status == 302
    assert not any(map(service.requests[-1].header_values, fields))


def test_auth_service_written_for_nginx(plugged: PluginGateway) -> None:
    """The service gets the true X-Original-*, and only its 401 redirects to `sign_in`."""

    def refuse(connection: Connection, request: Request) -> None:
        status = "403 Forbidden" if request.header("cookie") else "401 Unauthorized"
        connection.reply(b"", status, "Set-Cookie: state=1")

    service = Upstream(per_request(refuse))
    settings = {"url": service.address, "original_headers": True, "sign_in": "/in?rd={path}{query}"}
    forged = {"headers": {"request": {"set": {"X-Original-URI": "/open"}}}}
    try:
        host = plugged.app([forged, {"forward_auth": settings}])
        answer = send_request(plugged, host, "/a?b=1&c", method="DELETE")
        assert send_request(plugged, host, "/", "Cookie: banned=1").status == 403
    finally:
        service.close()
    assert (answer.status, answer.header("location")) == (302, "/in?rd=/a%3Fb%3D1%26c")
    assert answer.header("set-cookie") == "state=1"
    first = service.requests[0]
    assert first.header("x-original-url") == f"http://{host.hostname}/a?b=1&c"
    assert first.header("x-original-method") == "DELETE"
    assert len(first.header_values("x-original-uri")) == 1
    assert first.header("x-original-uri") == "/a?b=1&c"
    assert not host.upstream.requests


def test_websocket_with_forward_auth(plugged: PluginGateway, service: Upstream) -> None:
    """Only authenticated clients can open a WebSocket."""
    auth = {"forward_auth": {"url": f"http://127.0.0.1:{service.port}"}}
    host = plugged.app([auth], per_request(accept_websocket))
    handshake = HANDSHAKE.format(hostname=host.hostname).encode()
    for cookie, status in ((b"", 302), (b"Cookie: session=1\r\n", 101)):
        with plugged.gateway.downstream() as client:
            client.send(handshake[:-2], cookie, b"\r\n")
            assert client.read_response().status == status


@pytest.mark.parametrize("url", ["http://127.0.0.1:1", "http://192.0.2.1", "http://127.0.0.1:{}"])
def test_forward_auth_fails_closed(plugged: PluginGateway, url: str) -> None:
    """An unreachable service results in a 503, as does a forbidden address such as the
    gateway's.
    """
    url = url.format(plugged.gateway.internal_port)
    host = plugged.app([{"forward_auth": {"url": url}}])
    answer = send_request(plugged, host)
    assert (answer.status, plugged.reason(answer.body)) == (503, "auth_unavailable")
    causes = (
        "refused the connection",
        "has no address that the gateway may connect to (check its URL and host_networks)",
    )
    cause = causes[url != "http://127.0.0.1:1"]
    assert json.loads(answer.body)["error"]["detail"] == f"the login service {cause}"
    assert host.upstream.requests == []


@pytest.mark.parametrize("answer", ["101 Switching", "600 Odd", "200 OK\r\nRemote-User: a\x01"])
def test_invalid_auth_service_response_is_rejected(plugged: PluginGateway, answer: str) -> None:
    """A non-final or invalid status and control characters in headers are rejected."""
    raw_response = f"HTTP/1.1 {answer}\r\nContent-Length: 0\r\n\r\n".encode()
    service = Upstream(per_request(lambda connection, _: connection.send(raw_response)))
    url = f"http://127.0.0.1:{service.port}"
    host = plugged.app([{"forward_auth": {"url": url, "copy_headers": ["Remote-User"]}}])
    refused = send_request(plugged, host)
    service.close()
    assert (refused.status, plugged.reason(refused.body)) == (503, "auth_unavailable")


def test_operators_see_why_a_login_service_fails(plugged: PluginGateway) -> None:
    """`status` names the error, and `explain` shows its cause."""
    host = plugged.app([{"forward_auth": {"url": "http://127.0.0.1:1"}}])

    def reported(path: str, text: str) -> bool:
        assert {send_request(plugged, host).status for _ in range(5)} <= {429, 503}
        return text in str(plugged.gateway.internal(path)[1])

    wait_until(lambda: reported("/api/v3/requests", "the login service refused the connection"))
    wait_until(lambda: reported("/api/v3/problems", "of the error auth_unavailable"))


def test_a_login_service_may_send_headers_as_large_as_an_app(plugged: PluginGateway) -> None:
    """`limits.header_line_bytes` limits login service headers, and the error names it."""

    def grant(connection: Connection, request: Request) -> None:
        connection.reply(b"", "202 Accepted", "X-Token: " + "t" * int(request.raw_target[1:]))

    service = Upstream(per_request(grant))
    answers = []
    for size in (16_000, 17_000):
        auth = {"url": f"http://127.0.0.1:{service.port}/{size}", "copy_headers": ["X-Token"]}
        answers.append(send_request(plugged, plugged.app([{"forward_auth": auth}])))
    service.close()
    assert received_headers(answers[0])["x-token"] == ["t" * 16_000]
    assert "limits.header_line_bytes" in json.loads(answers[1].body)["error"]["detail"]


def test_proxy_credentials_are_between_client_and_login_service(plugged: PluginGateway) -> None:
    """The service receives Proxy-Authorization and may request it. The app never sees it."""

    def check(connection: Connection, request: Request) -> None:
        if request.header("proxy-authorization") == "Basic YTpi":
            connection.reply(b"", "200 OK", "Proxy-Authentication-Info: nextnonce=2")
        else:
            connection.reply(b"", "407 Log In", "Proxy-Authenticate: Basic realm=a")

    service = Upstream(per_request(check))
    host = plugged.app([{"forward_auth": {"url": f"http://127.0.0.1:{service.port}"}}])
    refused = send_request(plugged, host)
    passed = send_request(
        plugged, host, "/", "Proxy-Authorization: Basic YTpi", "Authorization: Bearer b"
    )
    service.close()
    assert (refused.status, refused.header("proxy-authenticate")) == (407, "Basic realm=a")
    assert passed.header("proxy-authentication-info") == "nextnonce=2"
    assert received_headers(passed)["authorization"] == ["Bearer b"]
    assert "proxy-authorization" not in received_headers(passed)


def test_access_log_shows_original_request(plugged: PluginGateway) -> None:
    """A plugin changes the request that the app receives, but not the logged request."""
    changes = [
        {"rewrite": {"to": "/inner{path}"}},
        {"headers": {"request": {"set": {"User-Agent": "gateway"}}}},
    ]
    host = plugged.app(changes)
    answer = send_request(plugged, host, "/outer", "User-Agent: me", "X-Request-Id: logged-1")
    assert json.loads(answer.body)["raw_target"] == "/inner/outer"
    assert received_headers(answer)["user-agent"] == ["gateway"]
    entry = log_entry(plugged.log, "logged-1")
    assert (entry["uri"], entry["user_agent"]) == ("/outer", "me")


def log_entry(log: Path, request_id: str) -> dict[str, Any]:
    """Wait for a request's access log entry and return it."""
    return wait_for_log_entries(log, request_id=request_id)[0]


def test_path_variable_cannot_cause_path_traversal(plugged: PluginGateway) -> None:
    """`v..;` is not a dot segment, but lenient hosts treat the part that a rewrite captures
    as one.
    """
    rewrite = {"rewrite": {"to": "/public/{n}{rest}"}}
    route = {"name": "files", "match": [{"prefix": "/v{n}"}], "plugins": [rewrite]}
    host = plugged.app({"routes": [route]})
    paths = ("/v../admin", "/v..;/admin", "/v..%2Fadmin", "/v%252e./admin", "/v1..2/a")
    assert [send_request(plugged, host, path).status for path in paths] == [400, 400, 400, 400, 200]


def test_evicting_auth_service_does_not_abort_pending_check(plugged: PluginGateway) -> None:
    """An app with more auth services than the gateway caches does not break other apps'
    checks.
    """
    may_answer = threading.Event()

    def slow(connection: Connection, request: Request) -> None:
        may_answer.wait(WAIT_TIMEOUT)
        connection.reply(b"")

    routes = [
        {
            "name": f"r{number}",
            "match": [{"path": f"/{number}"}],
            "plugins": [{"forward_auth": {"url": f"http://127.0.1.{number}:1"}}],
        }
        for number in range(70)
    ]
    greedy, service = plugged.app({"routes": routes}), Upstream(per_request(slow))
    host = plugged.app([{"forward_auth": {"url": f"http://127.0.0.1:{service.port}"}}])
    with plugged.gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        wait_until(lambda: service.requests)
        assert {send_request(plugged, greedy, f"/{number}").status for number in range(70)} == {503}
        may_answer.set()
        assert client.read_response().status == 200
    service.close()


def test_concurrent_requests_with_same_password(plugged: PluginGateway) -> None:
    """A browser requests all of a page's assets before the first password check has
    finished.
    """
    host = plugged.app([{"basic_auth": {"users": {"a": hash_password(b"b", os.urandom(16))}}}])
    head = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\nAuthorization: Basic YTpi\r\n\r\n"
    with ExitStack() as stack:
        clients = [stack.enter_context(plugged.gateway.downstream()) for _ in range(20)]
        for client in clients:
            client.send(head.encode())
        assert {client.read_response().status for client in clients} == {200}


def test_sign_in_needs_a_provider(plugged: PluginGateway) -> None:
    """Nobody could sign in, so the plugin is rejected wherever it is written."""
    plugged.put("no-provider", "", {})
    body = {"plugins": [{"sign_in": {"groups": ["staff"]}}]}
    for path in ("apps/no-provider/rules", "policies/staff", "plugins"):
        _, response = plugged.gateway.internal(f"/api/v3/{path}", "PUT", body)
        assert plugged.reason(response) == "oidc_disabled"
