"""Over real sockets: placeholders, name patterns, CORS, caching and client matches."""

import json
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import bcrypt
import pytest

from tests.support.apps.upstreams import Upstream, respond_raw
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Host
from tests.support.gateways.plugin_gateway import PluginGateway

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    with PluginGateway(tmp_path_factory.mktemp("plugged")) as plugged:
        yield plugged


def get(plugged: PluginGateway, host: Host, path: str = "/", *headers: str) -> RawResponse:
    return plugged.gateway.request(host.hostname, path, "GET", *headers)


def received(answer: RawResponse) -> dict[str, str]:
    """Return the headers that the echo app received, with repeated ones joined."""
    by_name: dict[str, list[str]] = {}
    for name, value in json.loads(answer.body)["headers"]:
        by_name.setdefault(name.lower(), []).append(value)
    return {name: " & ".join(values) for name, values in by_name.items()}


def route(prefix: str, *plugins: object, **extra: object) -> dict[str, Any]:
    definition = {"name": prefix.split("/")[1] or "all", "match": [{"prefix": prefix}], **extra}
    return definition | ({"plugins": list(plugins)} if plugins else {})


def test_placeholders_cannot_inject_anything(plugged: PluginGateway) -> None:
    request = {
        "X-Real-IP": "{client}",
        "X-Url": "{scheme}://{host}{path}{query}",
        "X-Id": "{id}",
        "X-User": "{user}",
        "X-Literal": r'{"a":{"b":"{method}"}} \{id} \$host',
    }
    response = {"Set-Cookie": "last={rest}; Secure", "Location": "{rest}"}
    plugin = {"headers": {"request": {"set": request}, "response": {"set": response}}}
    host = plugged.app({"routes": [route("/u/{id}", plugin)]})
    path = "/u/a%0D%0AX-Admin:%201//evil.example;Path=/?q=1"
    answer = get(plugged, host, path, "X-Real-IP: 6.6.6.6", "X-User: root")
    headers = received(answer)
    assert headers["x-real-ip"] == "127.0.0.1"
    assert headers["x-url"] == f"http://{host.hostname}{path}"
    assert headers["x-id"] == "a%0D%0AX-Admin:%201"
    assert headers["x-literal"] == '{"a":{"b":"GET"}} {id} $host'
    assert not {"x-user", "x-admin"} & set(headers)
    assert answer.header("set-cookie") == "last=//evil.example%3BPath=/; Secure"
    assert answer.header("location") == "/evil.example;Path=/"


def test_a_path_never_sends_the_browser_to_another_site(plugged: PluginGateway) -> None:
    response = {
        "Refresh": "0; URL='{rest}'",
        "Link": "<{rest}>; rel=preload",
        "Content-Location": "{rest}",
        "Location": "//cdn.example{rest}",
    }
    plugin = {"headers": {"response": {"set": response}}}
    host = plugged.app({"routes": [route("/u/{id}", plugin)]})
    answer = get(plugged, host, "/u/7//evil.example")
    assert answer.header("refresh") == "0; URL='/evil.example'"
    assert answer.header("link") == "</evil.example>; rel=preload"
    assert answer.header("content-location") == "/evil.example"
    assert answer.header("location") == "//cdn.example//evil.example"


def test_captures_cannot_inject_anything(plugged: PluginGateway) -> None:
    headers = {"headers": {"response": {"set": {"Content-Location": "/{to}"}}}}
    plugins = [headers, {"redirect": {"to": "/{1}"}}]
    match = {"regex": "/go/(?P<to>.*)"}
    host = plugged.app({"routes": [{"name": "go", "match": [match], "plugins": plugins}]})
    answer = get(plugged, host, "/go//evil.example%0D%0AX:1")
    assert answer.header("location") == "/evil.example%0D%0AX:1"
    assert not answer.header("content-location").startswith("//")
    assert not answer.header("x")


def test_headers_for_one_upstream(plugged: PluginGateway) -> None:
    changes = {"set": {"X-Track": "hosts"}}
    plugin = {"headers": {"upstream": "hosts", "request": changes, "response": changes}}
    split = route("/", plugin, to={"hosts": 1, "gone": 1}, split="requests")
    host = plugged.app({"routes": [split], "upstreams": {"gone": {"status": 410}}})
    answers = [get(plugged, host) for _ in range(40)]
    assert {(each.status, each.header("x-track")) for each in answers} == {
        (200, "hosts"),
        (410, ""),
    }
    assert all(received(each)["x-track"] == "hosts" for each in answers if each.status == 200)


def test_placeholders_stay_within_the_head_limits(plugged: PluginGateway) -> None:
    host = plugged.app([{"headers": {"request": {"set": {"X-Long": "{path}" * 8}}}}])
    assert get(plugged, host).status == 200
    answer = get(plugged, host, "/" + "a" * 4_000)
    assert plugged.reason(answer.body) == "plugin_headers_too_large"


def test_defaults_with_placeholders(plugged: PluginGateway) -> None:
    defaults = dict.fromkeys(("X-Sent", "X-Removed", "X-Missing"), "p={path}")
    host = plugged.app([{"headers": {"request": {"default": defaults, "remove": ["X-Rem*"]}}}])
    headers = received(get(plugged, host, "/a" + ";" * 200, "X-Sent: 1", "X-Removed: 1"))
    assert headers["x-sent"] == "1"
    assert headers["x-removed"] == headers["x-missing"] == "p=/a" + "%3B" * 200


def test_bcrypt_and_the_user_placeholder(plugged: PluginGateway) -> None:
    password = b"p" * 80
    hashed = bcrypt.hashpw(password[:72], bcrypt.gensalt(4)).decode().replace("$2b$", "$2y$")
    forward = {"request": {"set": {"X-User": "{user}"}, "remove": ["Authorization"]}}
    host = plugged.app([{"basic_auth": {"users": {"zoë": hashed}}}, {"headers": forward}])

    def login(name: str, password: bytes) -> RawResponse:
        credentials = b64encode(name.encode() + b":" + password).decode()
        return get(plugged, host, "/", f"Authorization: Basic {credentials}")

    headers = received(login("zoë", password))
    assert (headers["x-user"], "authorization" in headers) == ("zo%C3%AB", False)
    assert login("zoë", b"wrong\0").status == 401
    assert login("nobody", password).status == 401


def test_name_patterns(plugged: PluginGateway) -> None:
    reply = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-User-Id: anna\r\nX-Other: 1\r\n\r\n"
    with closing(Upstream(respond_raw(reply))) as service:
        login = {"url": f"http://127.0.0.1:{service.port}/", "copy_headers": ["X-User-*"]}
        remove = {"request": {"remove": ["X-Debug-*", "Ho*"]}, "response": {"remove": ["Cont*"]}}
        host = plugged.app([{"forward_auth": login}, {"headers": remove}])
        answer = get(plugged, host, "/", "X_User_Role: admin", "x-debug-a: 1", "X-Debugger: 1")
    headers = received(answer)
    assert (headers["x-user-id"], headers["x-debugger"]) == ("anna", "1")
    assert not {"x_user_role", "x-debug-a", "x-other"} & set(headers)
    assert headers["host"].startswith(host.hostname)
    assert (answer.header("content-type"), bool(answer.header("content-length"))) == ("", True)


def test_replacing_part_of_a_request_header(plugged: PluginGateway) -> None:
    replace = {"X-Url": {"from": "Url", "to": r"\{path}"}, "X-Big": {"from": "a", "to": "b" * 999}}
    host = plugged.app([{"headers": {"request": {"replace": replace, "add": {"X-A": "{path}"}}}}])
    sent = ("X-Url: Url Url", "x-url: url", "X_Url: 1 Url", "X-Other: Url")
    headers = received(get(plugged, host, "/", *sent))
    assert headers["x-url"] == "{path} Url & url"
    assert (headers["x_url"], headers["x-other"]) == ("1 {path}", "Url")
    assert "x-big" not in headers
    answer = get(plugged, host, "/", *["X-Big: a"] * 80)
    assert plugged.reason(answer.body) == "plugin_headers_too_large"


def test_replacing_part_of_a_response_header(plugged: PluginGateway) -> None:
    reply = (
        b"HTTP/1.1 302 Found\r\nContent-Length: 0\r\nLocation: /app/\t\\evil.example\r\n"
        b"Content-Location: //cdn.example/app/x\r\n"
        b"Set-Cookie: a=1; Path=/app/a\r\nSet-Cookie: b=2; Path=/app/b\r\n\r\n"
    )
    names = ("Location", "Content-Location", "Set-Cookie")
    replace = {name: {"from": "/app", "to": ""} for name in names}
    host = plugged.app([{"headers": {"response": {"replace": replace}}}], respond_raw(reply))
    answer = get(plugged, host)
    assert answer.header("location") == "/evil.example"
    assert answer.header("content-location") == "//cdn.example/x"
    assert answer.header_values("set-cookie") == [b"a=1; Path=/a", b"b=2; Path=/b"]


def test_every_origin_without_credentials(plugged: PluginGateway) -> None:
    cors = {"Access-Control-Allow-Origin": "*", "Access-Control-Max-Age": "60"}
    public = {"headers": {"response": {"set": cors}}}
    fixed = route("/fixed", public, {"respond": {"status": 200}})
    host = plugged.app({"routes": [fixed, route("/public", public), route("/")]})
    origin = "https://a.example"
    for origins, other_route_origin in (([], ""), ([origin], origin)):
        plugged.put(host.app, "", {"origins": origins})
        for path in ("/fixed", "/public"):
            answer = get(plugged, host, path, f"Origin: {origin}")
            assert answer.header("access-control-allow-origin") == "*"
            assert answer.header("access-control-max-age") == "60"
            assert answer.header("access-control-allow-credentials") == ""
        answer = get(plugged, host, "/", f"Origin: {origin}")
        assert answer.header("access-control-allow-origin") == other_route_origin


def test_errors_are_never_cacheable(plugged: PluginGateway) -> None:
    caching = {"Cache-Control": "max-age=99", "CDN-Cache-Control": "max-age=99", "Expires": "x"}
    by_status = {"status": ["2xx", 404], "set": {"X-Listed": "1"}}
    plugins = [{"headers": {"response": {"set": caching}}}, {"headers": {"response": by_status}}]
    routes = [route("/app"), route("/closed", {"respond": {}})]
    host = plugged.app({"routes": routes, "plugins": plugins})
    for path, expected in (
        ("/app", (200, "max-age=99", "max-age=99", "x", "1")),
        ("/closed", (503, "no-store", "", "", "")),
        ("/no-route", (404, "no-store", "", "", "1")),
    ):
        answer = get(plugged, host, path)
        assert (
            answer.status,
            *map(answer.header, map(str.lower, (*caching, "X-Listed"))),
        ) == expected


def test_strip_path_sends_the_prefix(plugged: PluginGateway) -> None:
    def request_headers_plugin(**request: object) -> object:
        return {"headers": {"request": request}}

    routes = [
        route("/a/{id}", strip_path=True),
        route("/set", request_headers_plugin(set={"X-Forwarded-Prefix": "/own"}), strip_path=True),
        route("/removed", request_headers_plugin(remove=["X-Forwarded-Prefix"]), strip_path=True),
        route("/kept"),
    ]
    host = plugged.app({"routes": routes})
    expected = {"/a/7/x": "/a/7", "/set/x": "/own", "/removed/x": None, "/kept/x": None}
    for path, prefix in expected.items():
        headers = received(get(plugged, host, path, "X-Forwarded-Prefix: //evil.example"))
        assert headers.get("x-forwarded-prefix") == prefix
    assert get(plugged, host, "/a/" + "7" * 3_000).status == 431


def test_prefix_never_points_to_another_site(plugged: PluginGateway) -> None:
    host = plugged.app({"routes": [route("/{a}/{b}", name="any", strip_path=True)]})
    for path in ("//evil.example/x", "/\\evil.example/x/y"):
        answer = get(plugged, host, path)
        if answer.status == 200:
            assert not received(answer)["x-forwarded-prefix"].startswith(("//", "/\\"))


def test_matching_on_the_client_address(plugged: PluginGateway) -> None:
    def route_for_network(name: str, network: str) -> object:
        plugins = [{"respond": {"status": 200, "body": name}}]
        return {"name": name, "match": [{"clients": [network]}], "plugins": plugins}

    routes = [
        route("/"),
        route_for_network("lan", "10.0.0.0/8"),
        route_for_network("local", "127.0.0.1"),
    ]
    host = plugged.app({"routes": routes})
    assert get(plugged, host, "/", "X-Forwarded-For: 10.0.0.1").body == b"local"


def test_a_redirect_can_keep_the_port(plugged: PluginGateway) -> None:
    host = plugged.app([{"redirect": {"to": "{scheme}://{authority}/new{path}{query}"}}])
    answer = plugged.gateway.request(f"{host.hostname}:8080", "/x?y")
    assert answer.header("location") == f"http://{host.hostname}:8080/new/x?y"
