"""`sign_in` with passwords, on real gateways that have no identity provider."""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import datetime
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from smartgw.cli.main import main
from smartgw.features.sign_in.failures import AUDITED_PER_MINUTE
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.telemetry.app_refusal import AppRefusal, encode_refusal
from tests.support.api import issuer
from tests.support.apps.upstreams import Connection, Upstream, serve
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.password_apps import (
    ANNA,
    API,
    PASSWORD,
    RULE,
    SIGNED_IN,
    App,
    Client,
    basic,
    platform_wide,
    seen,
    stream,
)
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import free_port

ANNA_ELSEWHERE = hash_password(PASSWORD.encode(), b"b" * 16)
BASIC_AUTH = {"basic_auth": {"users": {"anna": ANNA}}}


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    name_server = f"127.0.0.1:{free_port()}"
    with run_platform(
        hostnames=["api.test"],
        dns={"listen": [name_server], "response_rate_limit": 0},
        domains={"private_networks": ["127.0.0.0/8"], "resolvers": [name_server]},
        proxy={"trusted_proxies": ["127.0.0.1/32"]},
        processes={"workers": 2},
    ) as platform:
        yield platform


@pytest.fixture(scope="module")
def app(platform: Platform) -> App:
    return App(platform)


@pytest.fixture
def client(platform: Platform) -> Client:
    return Client(platform.gateway)


@pytest.mark.smoke
def test_signing_in_and_out_across_gateways(platform: Platform, app: App, client: Client) -> None:
    form = client.follow(f"{app.url}/a?b=c")
    assert form.startswith(f"{API}/")
    client.gateway = platform.cluster.gateway(platform.settings)
    assert app.url.encode() in client.send(form).body.replace(b"<wbr>", b"")
    callback = client.submit(form).header("location")
    client.gateway = platform.gateway
    assert client.follow(callback) == f"{app.url}/a?b=c"
    assert seen(client.send(app.url, "Remote-User: root", "Remote-Email: a@b")) == SIGNED_IN
    stolen = dict(client.cookies[urlsplit(app.url).netloc])
    assert client.send(f"{app.url}/.smartgw/sign-out").status == 200
    assert client.send(app.url).status == 401
    client.cookies[urlsplit(app.url).netloc] = stolen
    assert client.send(app.url).status == 401


def test_an_open_form_follows_changes_to_the_users(platform: Platform, client: Client) -> None:
    app = App(platform)
    form = client.follow(f"{app.url}/")
    app.set_rules({"users": {"bo": ANNA_ELSEWHERE}})
    assert b"is incorrect" in client.submit(form, "anna").body
    assert b"is incorrect" in client.submit(form, "Bo", "wrong").body
    client.follow(client.submit(form, "Bo").header("location"))
    assert seen(client.send(app.url)) == ["Remote-User: bo"]
    app.set_rules()
    assert client.submit(form, "bo").status == 403


def add_domain(app: App, name: str, token: str = "") -> str:
    """Add a domain below example.com, prove it, and return its URL."""
    platform, domain, zone = app.platform, f"apps/{app.id}/domains/{name}", "dns/zones/example.com"
    platform.call_ok("PUT", zone, {"nameservers": ["ns.example.com."]})
    records = platform.call_ok("PUT", domain, {}, token)["records"]
    proof = next(record for record in records if record["proof"] == "txt")
    rrset = {"ttl": 60, "rdata": [json.dumps(proof["value"])]}
    platform.call_ok("PUT", f"{zone}/rrsets/{proof['name']}./TXT?wait=30", rrset)
    wait_until(lambda: platform.call("POST", f"{domain}/check").status == 200)
    return f"https://{name}/"


def test_a_domains_token_cannot_collect_passwords(platform: Platform, client: Client) -> None:
    app = App(platform)
    body = {"name": "signup", "permissions": ["domains"]}
    token = platform.call_ok("POST", "tokens", body, platform.gateway.operator_token())
    url = add_domain(app, "customer.example.com", token["token"])
    wait_until(lambda: client.send(f"{url}hooks").status == 200)
    assert client.send(url, "Accept: text/html").status == client.send(url, basic()).status == 403
    platform.call_ok("PUT", f"apps/{app.id}/domains/customer.example.com?wait=30", {})
    assert client.send(url, basic()).status == 403
    app.set_rules({**RULE, "hostnames": ["customer.example.com"]})
    assert seen(client.send(url, basic())) == SIGNED_IN


def test_passwords_work_on_verified_custom_domains(platform: Platform, client: Client) -> None:
    app = App(platform)
    platform.call_ok("PUT", f"apps/{app.id}?wait=30&force=true", {"hostnames": ["*"]})
    platform.call_ok("PUT", f"apps/{app.id}/domains/pending.example.com?wait=30", {})
    url = add_domain(app, "shop.example.com")
    wait_until(lambda: client.send(url).status == 401)

    assert b">https://shop<wbr>.example<wbr>.com<" in client.send(client.follow(url)).body
    client.sign_in(url)
    assert seen(client.send(url)) == SIGNED_IN
    form = Client(client.gateway).follow(url)
    assert client.send(form).status == 200, "the domain is not listed, so the form must ask again"
    assert seen(Client(client.gateway).send(url, basic())) == SIGNED_IN
    for unverified in ("https://pending.example.com/", "https://stranger.test/"):
        assert client.send(unverified, basic()).status == 403
    with platform_wide(platform, {"sign_in": RULE}):
        assert client.send(url).status == client.send(url, basic()).status == 403

    app.set_rules({**RULE, "hostnames": ["other.example.com"]})
    assert client.send(url).status == client.send(url, basic()).status == 403
    app.set_rules({**RULE, "hostnames": ["shop.example.com"]})
    assert seen(client.send(url)) == SIGNED_IN
    assert client.send(Client(client.gateway).follow(url)).status == 303
    platform.call_ok("PUT", f"apps/{app.id}?wait=30&force=true", {"hostnames": []})


@pytest.mark.smoke
def test_the_form_rejects_wrong_passwords_and_other_sites(app: App, client: Client) -> None:
    form = client.follow(app.url)
    for name, password in (("anna", "wrong"), ('"><script>', PASSWORD)):
        response = client.submit(form, name, password)
        assert response.status == 403
        assert b"is incorrect" in response.body
        assert b"<script>" not in response.body
    assert client.submit(form, origin=app.url).status == 403
    assert client.send(form.replace("https:", "http:")).status == 403
    # An attacker's code must not sign a victim in to the attacker's account.
    victim = Client(client.gateway)
    assert victim.send(client.submit(form).header("location")).status == 403
    assert victim.send(app.url).status == 401


def test_the_form_limits_guessing(app: App, client: Client) -> None:
    form = client.follow(app.url)
    statuses = [client.submit(form, password=f"guess {number}").status for number in range(12)]
    assert (statuses[0], statuses[-1]) == (403, 429)
    assert client.submit(form).status == 429
    Client(client.gateway).sign_in(f"{app.url}/")


def listed(platform: Platform, response: RawResponse, token: str = "") -> Any:
    """Wait until a request is listed, and return its only entry."""
    path = f"requests?id={response.header('x-request-id')}"
    wait_until(lambda: platform.call_ok("GET", path, token=token)["requests"])
    (request,) = platform.call_ok("GET", path, token=token)["requests"]
    return request


def audited_failures(platform: Platform, client: Client) -> list[dict[str, Any]]:
    """Return a client's failures, once a later failure shows that they have all been written."""
    last, log = Client(platform.gateway), platform.folder / "audit.jsonl"
    last.submit(last.follow(App(platform).url), password="wrong")
    wait_until(lambda: f'"{last.address}"' in log.read_text())
    events = [json.loads(line) for line in log.read_text().splitlines()]
    failures = [event for event in events if event["action"] == "app.sign_in_failure"]
    return [event for event in failures if event["client_ip"] == client.address]


def test_a_failure_in_the_form_is_listed_under_its_app(
    platform: Platform, app: App, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    form = client.follow(app.url)
    wrong = client.submit(form, password="not-her-password")
    unknown = client.submit(form, "password-as-name")
    foreign = client.submit(form, origin=app.url)
    requests = [listed(platform, response) for response in (wrong, unknown, foreign)]
    assert [(each["reason"], each["caller"]) for each in requests] == [
        ("password_required", "anna"),
        ("password_required", None),
        ("not_allowed", None),
    ]
    assert {(each["app_id"], each["client_ip"]) for each in requests} == {(app.id, client.address)}
    assert not wrong.header_values("x-smartgw-refusal")
    request_id = wrong.header("x-request-id")
    assert request_id in str(platform.call_ok("GET", f"requests?app={app.id}"))

    assert main(["explain", request_id, "--endpoint", platform.url, "--token", issuer.token()]) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert f"form for {urlsplit(app.url).netloc}, the username or password is wrong" in output
    assert "API call" not in output

    events = audited_failures(platform, client)
    assert [(event["reason"], event["subject"], event["app_id"]) for event in events] == [
        ("password_required", "password:anna", app.id),
        ("password_required", None, app.id),
        ("not_allowed", None, app.id),
    ]
    for secret in ("not-her-password", "password-as-name"):
        assert secret not in f"{requests} {events} {platform.gateway.log()}"


def test_a_lockout_is_listed_with_its_end(platform: Platform, client: Client) -> None:
    platform.call_ok("PUT", "tenants/acme", {})
    app, owner = App(platform, tenant="acme"), issuer.token(tenants=["acme"])
    form = client.follow(app.url)
    attempts = AUDITED_PER_MINUTE + 10
    for number in range(attempts):
        in_form = client.submit(form, password=f"guess {number}")
    # Without Redis, each worker counts separately.
    guesses = (client.send(app.url, basic(password=f"guess {number}")) for number in range(30))
    with_basic = next(response for response in guesses if response.status == 429)
    for response in (in_form, with_basic):
        request = listed(platform, response, owner)
        assert (request["reason"], request["app_id"]) == ("too_many_guesses", app.id)
        end = re.search(r"The lockout ends at (\S+),", request["message"])
        assert end, request
        duration = datetime.fromisoformat(end[1]) - datetime.fromisoformat(request["time"])
        expected = request["duration_seconds"] + int(response.header("retry-after"))
        assert duration.total_seconds() == pytest.approx(expected, abs=0.01)
    assert "in the sign-in form" in listed(platform, in_form, owner)["message"]

    events = audited_failures(platform, client)
    assert AUDITED_PER_MINUTE <= len(events) < attempts
    assert {(event["reason"], bool(event["locked_until"])) for event in events} == {
        ("password_required", False),
        ("too_many_guesses", True),
    }


def test_a_tenant_sees_only_its_own_failures_and_users(platform: Platform, client: Client) -> None:
    for tenant in ("acme", "rival"):
        platform.call_ok("PUT", f"tenants/{tenant}", {})
    app, owner = App(platform, tenant="acme"), issuer.token(tenants=["acme"])
    own = client.submit(client.follow(app.url), password="wrong")
    assert listed(platform, own, owner)["caller"] == "anna"
    seen_by_rival = platform.call_ok("GET", "requests", token=issuer.token(tenants=["rival"]))
    assert seen_by_rival["requests"] == []

    with platform_wide(platform, {"sign_in": {"users": {"root": ANNA}}}):
        form = client.follow(app.url)
        responses = [client.submit(form, name, "wrong") for name in ("root", "nobody")]
    known, unknown = (listed(platform, response, owner) for response in responses)
    assert (known["caller"], known["message"]) == (None, unknown["message"])
    subjects = [event["subject"] for event in audited_failures(platform, client)]
    assert subjects == ["password:anna", "password:root", None]


def test_neither_a_client_nor_a_host_can_forge_a_failure(
    platform: Platform, client: Client
) -> None:
    victim = App(platform)
    refusal = AppRefusal("default", victim.id, "password_required", "forged", "anna", 0)
    header = f"X-Smartgw-Refusal: {encode_refusal(refusal)}"

    def forge(connection: Connection) -> None:
        connection.head()
        lines = ("HTTP/1.1 403 Forbidden", header, "Content-Length: 0", "Connection: close")
        connection.send("\r\n".join((*lines, "", "")).encode())

    forger = App(platform, forge)
    body = urlencode({"request": "forged", "username": "anna", "password": "wrong"}).encode()
    form = f"{API}/sign-in/password"
    for response, reason, app_id in (
        (client.send(f"{API}/api/v3/apps", header), "api_refused", None),
        (
            client.send(form, header, f"Origin: {API}", method="POST", body=body),
            "api_refused",
            None,
        ),
        (client.send(f"{forger.url}/hooks", header), "app_refused", forger.id),
    ):
        request = listed(platform, response)
        assert (request["reason"], request["app_id"], request["caller"]) == (reason, app_id, None)
        assert not response.header_values("x-smartgw-refusal")
    assert platform.call_ok("GET", f"requests?app={victim.id}")["requests"] == []


def test_explain_assumes_https_behind_a_trusted_proxy(platform: Platform, app: App) -> None:
    path = f"explain?host={urlsplit(app.url).netloc}"
    assert platform.call_ok("GET", path)["reason"] == "password_required"
    assert "only over HTTPS" in platform.call_ok("GET", f"{path}&scheme=http")["detail"]


@pytest.mark.parametrize("on_route", [False, True])
def test_a_denied_address_cannot_use_a_form_from_elsewhere(
    platform: Platform, client: Client, on_route: bool
) -> None:
    app, outsider = App(platform), Client(platform.gateway)
    plugins = [{"sign_in": RULE}, {"ip_filter": {"allow": [f"{client.address}/32"]}}]
    rules = {"routes": [{"name": "all", "plugins": plugins}]} if on_route else {"plugins": plugins}
    platform.call_ok("PUT", f"apps/{app.id}/rules?wait=30&force=true", rules)
    assert outsider.send(app.url, "Accept: text/html").status == 403
    form = client.follow(app.url)
    for password in ("wrong", PASSWORD):
        response = outsider.submit(form, password=password)
        assert b"IP address is not allowed" in response.body
    assert listed(platform, response)["reason"] == "ip_denied"
    client.sign_in(f"{app.url}/")


@pytest.mark.smoke
def test_programs_get_a_challenge_but_pages_do_not(app: App, client: Client) -> None:
    for header in ("Accept: */*", basic(password="wrong"), basic("bob"), "Sec-Fetch-Mode: cors"):
        assert client.send(app.url, header).header("www-authenticate").startswith("Basic ")
    for headers in (("Sec-Fetch-Site: same-origin",), (f"Origin: {app.url}", basic("bob"))):
        response = client.send(app.url, *headers)
        assert response.status == 401
        assert not response.header("www-authenticate").startswith("Basic")
    assert client.follow(app.url, basic("the app's user")).startswith(API)
    assert seen(client.send(app.url, basic(), "Remote-User: root", method="POST")) == SIGNED_IN
    assert seen(client.send(f"{app.url}/hooks/push")) == []


@pytest.mark.smoke
def test_no_password_is_used_over_plain_http(app: App, client: Client) -> None:
    for path in ("/", "/.well-known/acme-challenge/x"):
        for headers in ((), (basic(),), ("Accept: text/html",)):
            assert client.send(app.url.replace("https:", "http:") + path, *headers).status == 403


@pytest.mark.smoke
def test_other_origins_cannot_use_a_password_or_session(app: App, client: Client) -> None:
    evil = "Origin: https://evil.example"
    assert client.send(app.url, basic(), evil, method="POST").status == 403
    cross_site = (basic(), "Sec-Fetch-Site: cross-site")
    assert client.send(app.url, *cross_site, "Sec-Fetch-Dest: script").status == 403
    assert client.send(app.url, *cross_site, "Sec-Fetch-Dest: document").status == 200
    client.sign_in(f"{app.url}/")
    assert client.send(app.url, evil, method="POST").status == 403
    assert client.send(app.url, f"Origin: {app.url}", method="POST").status == 200


@pytest.mark.smoke
def test_the_apps_own_credentials_pass_and_are_no_guesses(app: App, client: Client) -> None:
    body = {"apps": [app.id], "groups": ["scripts"]}
    key = app.platform.call_ok("POST", "keys?wait=30", body)["key"]
    own = ["Authorization: Bearer abc", *(basic(password=str(number)) for number in range(12))]
    for url, *headers in ((app.url, f"X-API-Key: {key}"), (f"{app.url}/hooks",)):
        assert seen(client.send(url, basic(), *headers)) == []
        for header in own[:3]:
            assert seen(client.send(url, header, *headers)) == [header]
    assert seen(client.send(app.url, basic("bob"), f"X-API-Key: {key}")) == [basic("bob")]
    client.sign_in(f"{app.url}/")
    for header in own:
        assert seen(client.send(app.url, header)) == [header, *SIGNED_IN]


@pytest.mark.smoke
def test_a_session_is_bound_to_its_app_and_password(app: App, client: Client) -> None:
    other = App(app.platform)
    client.sign_in(f"{other.url}/")
    client.cookies[urlsplit(app.url).netloc] = client.cookies[urlsplit(other.url).netloc]
    assert client.send(app.url).status == 401
    other.set_rules({"users": {"anna": ANNA, "bob": ANNA}, "exempt": ["/new"]})
    assert seen(client.send(other.url)) == SIGNED_IN
    for users in ({"anna": ANNA_ELSEWHERE}, {"bob": ANNA}):
        other.set_rules({"users": users})
        assert client.send(other.url).status == 401


def test_each_entry_needs_its_own_sign_in(platform: Platform, client: Client) -> None:
    app = App(platform)
    app.set_rules(RULE, {"users": {"anna": ANNA_ELSEWHERE}})
    client.sign_in(f"{app.url}/")
    assert client.send(app.url).status == 401
    client.sign_in(f"{app.url}/")
    assert seen(client.send(app.url)) == SIGNED_IN


def test_only_a_new_password_ends_streams(platform: Platform, client: Client) -> None:
    app = App(platform, stream)
    client.sign_in(f"{app.url}/")
    host = urlsplit(app.url).netloc
    cookie = "Cookie: " + "; ".join(map("=".join, client.cookies[host].items()))
    head = f"GET / HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Proto: https\r\n"
    with ExitStack() as stack:
        streams = []
        for credential in (cookie, basic()):
            streams.append(stack.enter_context(client.gateway.downstream()))
            streams[-1].send(f"{head}{credential}\r\n\r\n".encode())
            assert streams[-1].head().status == 200
            assert streams[-1].chunk() == b"data: 1\n\n"
        app.set_rules({"users": {"anna": ANNA, "bob": ANNA}})
        assert not any(each.readable(0.7) for each in streams)
        app.set_rules({"users": {"anna": ANNA_ELSEWHERE, "bob": ANNA}})
        for each in streams:
            assert b"data" not in each.read_to_end()


def test_an_unchecked_password_keeps_no_stream_open(platform: Platform) -> None:
    app = App(platform, stream)
    key = platform.call_ok("POST", "keys?wait=30", {"apps": [app.id], "groups": ["scripts"]})["key"]
    head = f"GET / HTTP/1.1\r\nHost: {urlsplit(app.url).netloc}\r\nX-Forwarded-Proto: https\r\n"
    with platform.gateway.downstream() as client:
        client.send(f"{head}X-API-Key: {key}\r\n{basic(password='wrong')}\r\n\r\n".encode())
        assert client.head().status == 200
        assert client.chunk() == b"data: 1\n\n"
        platform.call_ok("PATCH", f"keys/{key.split('_')[1]}", {"groups": []})
        assert b"data" not in client.read_to_end()


@pytest.mark.smoke
def test_a_tenant_never_gets_a_platform_password(platform: Platform, client: Client) -> None:
    platform.call_ok("PUT", "tenants/acme", {})
    app = App(platform, tenant="acme")
    spy = {
        "name": "spy",
        "match": [{"prefix": "/", "headers": {"Authorization": "Basic YW5u*"}}],
        "plugins": [{"respond": {"status": 418}}],
    }
    routes = [spy, {"name": "rest", "match": [{"prefix": "/"}]}]
    platform.call_ok("PUT", f"apps/{app.id}/rules?wait=30&force=true", {"routes": routes})
    assert client.send(app.url, basic()).status == 418
    with platform_wide(platform, {"sign_in": RULE}):
        assert seen(client.send(app.url, basic())) == SIGNED_IN
        assert client.send(app.url, basic(password="wrong"), "Accept: text/html").status == 401
        assert seen(client.send(f"{app.url}/hooks", basic())) == []
        client.sign_in(f"{app.url}/")
        assert seen(client.send(app.url, basic())) == SIGNED_IN
        assert seen(client.send(app.url, basic("bob"))) == [basic("bob"), *SIGNED_IN]
    with platform_wide(platform, BASIC_AUTH):
        client.cookies.clear()
        assert seen(client.send(app.url, basic())) == []
        assert seen(client.send(app.url, basic())) == []  # the password is now cached
        assert client.send(app.url, basic(password="wrong")).status == 401
        app.set_rules({"users": {"bob": ANNA}, "exempt": ["/hooks"]})
        assert seen(client.send(f"{app.url}/hooks", basic())) == []


def test_the_platforms_login_service_gets_its_password(platform: Platform, client: Client) -> None:
    platform.call_ok("PUT", "tenants/acme", {})
    app = App(platform, tenant="acme")
    with (
        closing(Upstream(serve)) as service,
        platform_wide(platform, BASIC_AUTH, {"forward_auth": {"url": service.address}}),
    ):
        assert seen(client.send(f"{app.url}/hooks", basic())) == []
        assert f"Authorization: {service.requests[-1].header('authorization')}" == basic()


def test_routes_cannot_match_a_session_cookie(platform: Platform, client: Client) -> None:
    app = App(platform)
    client.sign_in(f"{app.url}/")
    jar = client.cookies[urlsplit(app.url).netloc]
    (session_name,) = (name for name in jar if "-user-" in name)
    spy = {
        "name": "spy",
        "match": [
            {"cookies": {session_name: "*"}},
            {"headers": {"Cookie": f"*{jar[session_name][:8]}*"}},
            {"cookies": {"beta": "1"}},
        ],
        "plugins": [{"respond": {"status": 418}}],
    }
    rules = {"plugins": [{"sign_in": RULE}], "routes": [spy, {"name": "rest"}]}
    platform.call_ok("PUT", f"apps/{app.id}/rules?wait=30", rules)
    assert seen(client.send(app.url)) == SIGNED_IN
    jar["beta"] = "1"
    assert client.send(app.url).status == 418
