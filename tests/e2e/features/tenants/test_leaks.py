"""Tokens, cookies and protected headers do not leak to apps or tenants."""

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from tests.support.api.issuer import token
from tests.support.apps.upstreams import Connection, Upstream, respond_raw, serve
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

_numbers = count()
SESSION = token("session", exp=1 << 34)
SIGNATURE = SESSION.rpartition(".")[2]


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform(processes={"workers": 2}) as instance:
        instance.call_ok("PUT", "tenants/acme", {"networks": ["127.0.0.0/8"]})
        yield instance


@pytest.fixture
def server() -> Iterator[Upstream]:
    instance = Upstream(serve)
    yield instance
    instance.close()


def new_app(
    platform: Platform, server: Upstream, *plugins: object, tenant: str = "acme", **record: Any
) -> str:
    """Register an app whose requests go to a server, and return its hostname."""
    app = f"leaks-{next(_numbers)}"
    rules = {
        "routes": [{"name": "all", "to": "u"}, *record.pop("routes", ())],
        "upstreams": {"u": {"urls": [server.address]}},
        "plugins": plugins,
    }
    change = {"apps": {app: {"tenant": tenant, **record}}, "rules": {app: rules}}
    platform.call_ok("POST", "changes?wait=30", change)
    return f"{app}.{BASE_DOMAIN}"


def test_issued_tokens_reach_neither_the_app_nor_its_login_service(
    platform: Platform, server: Upstream
) -> None:
    hostname = new_app(platform, server, {"forward_auth": {"url": f"{server.address}/login"}})
    service = token()
    for header, expected in (
        (f"Authorization: Bearer {SESSION}", ""),
        (f"authorization: bearer  {service}", ""),
        (f"X_Api_Key: {SESSION}", ""),
        (f"Api-Key: {SESSION}", ""),
        (f"X-Access-Token: {SESSION}", ""),
        (f'Cookie: a=1; session="{SESSION}"; b=2', "a=1; b=2"),
        (f"Cookie: session=sgw_{'0' * 12}_{'x' * 38}; b=2", "b=2"),
        (f"Sec-WebSocket-Protocol: chat, smartgw.{SESSION}", "chat"),
    ):
        server.requests.clear()
        assert platform.gateway.request(hostname, "/", "GET", header).status == 200
        name = header.partition(":")[0]
        assert [request.header(name) for request in server.requests] == [expected, expected], name


def test_apps_own_credentials_are_forwarded(platform: Platform, server: Upstream) -> None:
    hostname = new_app(platform, server)
    others = token(aud="the-app"), token(iss="https://other.example"), "opaque"
    for value in ("Basic YTpi", *(f"Bearer {credential}" for credential in others)):
        platform.gateway.request(hostname, "/", "GET", f"Authorization: {value}")
        assert server.requests[-1].header("authorization") == value


def test_the_platform_still_gets_tokens(platform: Platform, server: Upstream) -> None:
    """The platform-wide auth service is also exempt from the tenant's network restrictions."""
    header = f"Cookie: a=1; session={SESSION}"
    platform.gateway.request(new_app(platform, server, tenant="default"), "/", "GET", header)
    assert SIGNATURE in server.requests[-1].header("cookie")
    host = platform.cluster.host()
    change = {
        "apps": {host.app: {"tenant": "beta"}},
        "rules": {host.app: {"literal_paths": True}},
        "plugins": [{"forward_auth": {"url": f"{server.address}/login"}}],
        "force": True,
    }
    platform.call_ok("POST", "changes?wait=30", change)
    try:
        answer = platform.gateway.request(host.hostname, "/", "GET", header)
    finally:
        platform.call_ok("POST", "changes?wait=30", {"plugins": [], "force": True})
    assert answer.status == 200
    assert b'"a=1"' in answer.body
    assert server.requests[-1].raw_target == b"/login"
    assert server.requests[-1].header("cookie") == f"a=1; session={SESSION}"


def test_routes_cannot_guess_a_token(platform: Platform, server: Upstream) -> None:
    routes = [
        {
            "name": name,
            "priority": priority,
            "match": [{"headers": {"X-Api-Key": pattern}}],
            "plugins": [{"respond": {"status": 200, "body": name}}],
        }
        for name, pattern, priority in (("guessed", f"*{SIGNATURE[-8:]}", 2), ("present", "*", 1))
    ]
    hostname = new_app(platform, server, routes=routes)
    for value in (SESSION, f"smartgw.{SESSION}"):
        assert (
            platform.gateway.request(hostname, "/", "GET", f"X-Api-Key: {value}").body == b"present"
        )


@pytest.mark.parametrize("late", [False, True], ids=["before the plugins", "after the plugins"])
def test_protected_headers_are_not_forwarded_as_trailers(
    platform: Platform, server: Upstream, late: bool
) -> None:
    def script(connection: Connection) -> None:
        while True:
            connection.request()
            head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            connection.send(head, b"0\r\nX-Debug: 1\r\nX-Sum: 1\r\n\r\n")

    server.script = script
    changes = {
        "request": {"remove": ["X-Admin"], "set": {"X-Plan": "free"}},
        "response": {"remove": ["X-Debug"]},
    }
    login = {"url": f"{server.address}/login", "copy_headers": ["X-User"]}
    hostname = new_app(platform, server, {"forward_auth": login}, {"headers": changes})
    head = f"POST / HTTP/1.1\r\nHost: {hostname}\r\nTE: trailers\r\nTransfer-Encoding: chunked\r\n"
    start = head.encode() + b"\r\n1\r\na\r\n"
    end = b"0\r\nX_User: root\r\nx-admin: 1\r\nX-Plan: gold\r\nX-Sum: 1\r\n\r\n"
    with platform.gateway.downstream() as client:
        client.send(start if late else start + end)
        if late:
            wait_until(lambda: len(server.requests) == 2)
            client.send(end)
        answer = client.read_response("POST")
    assert server.requests[-1].trailers == answer.trailers == [(b"X-Sum", b"1")]


def test_a_cookie_domain_is_shared_within_a_tenant_only(
    platform: Platform, server: Upstream
) -> None:
    cookie = "a=b; Domain=.Corp.Example; Path=/"
    response = f"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nSet-Cookie: {cookie}\r\n\r\n"
    server.script = respond_raw(response.encode())
    add_cookie_plugin = {"headers": {"response": {"add": {"Set-Cookie": cookie}}}}
    new_app(platform, server, hostnames=["host.corp.example"])
    new_app(
        platform,
        server,
        add_cookie_plugin,
        {"respond": {"status": 200}},
        hostnames=["rule.corp.example"],
    )

    def cookies() -> set[str]:
        answers = (platform.gateway.request(f"{name}.corp.example") for name in ("host", "rule"))
        return {answer.header("set-cookie") for answer in answers}

    assert cookies() == {cookie}
    for tenant, expected in (("beta", "a=b; Path=/"), ("acme", cookie), (None, "a=b; Path=/")):
        record = {"tenant": tenant or "default", "hostnames": ["bank.eu.corp.example"]}
        platform.call_ok("PUT", "apps/bank?wait=30&force=true", record)
        assert cookies() == {expected}
    platform.call_ok("DELETE", "apps/bank?wait=30")
    assert cookies() == {cookie}
