"""The `sign_in` plugin on real gateways, which are behind a proxy that terminates TLS."""

import json
import re
import select
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.credentials.tokens.oidc import code_challenge
from smartgw.features.sign_in.data.tickets import Purpose, Ticket, Tickets
from tests.support.apps.upstreams import Connection, Script, accept_websocket, respond_raw, serve
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import Gateway, identity_of, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.programs import run
from tests.support.services.oidc import CLIENT_ID, ScriptedProvider, oidc_settings

API = "https://api.test"
SESSION = "__Host-smartgw-session"
PEOPLE = {"domains": ["work.example"], "groups": ["staff"]}
STAFF = {"sign_in": {**PEOPLE, "key_groups": ["scripts"], "exempt": ["/hooks"]}}
ONLY_BOB = {"sign_in": {"emails": ["bob@work.example"]}}
UPGRADE = (
    "Connection: Upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
)
_NUMBERS = count()


@dataclass(frozen=True)
class App:
    id: str
    hostname: str

    def url(self, target: str = "/") -> str:
        return f"https://{self.hostname}{target}"


@dataclass(frozen=True)
class Site:
    platform: Platform
    provider: ScriptedProvider

    def app(self, script: Script = serve, **fields: object) -> App:
        app_id = f"private-{next(_NUMBERS)}"
        self.put(f"apps/{app_id}", fields)
        self.put(f"apps/{app_id}/rules", {"plugins": [STAFF]})
        return App(app_id, self.platform.cluster.host(script, app_id).hostname)

    def put(self, path: str, body: object) -> None:
        self.platform.call_ok("PUT", f"{path}?wait=30&force=true", body)

    def key(self, app: App, **fields: object) -> str:
        body = {"apps": [app.id], "groups": ["scripts"], **fields}
        key = self.platform.call_ok("POST", "keys?wait=30", body)
        return f"Authorization: Bearer {key['key']}"


class Browser:
    """Keeps cookies by hostname, and follows no redirects."""

    def __init__(self, site: Site) -> None:
        self.gateway: Gateway = site.platform.gateway
        self.provider = site.provider
        self.cookies: dict[str, dict[str, str]] = defaultdict(dict)

    def open(self, url: str, *headers: str, method: str = "GET", body: bytes = b"") -> RawResponse:
        host, _, path = url.removeprefix("https://").partition("/")
        jar = self.cookies[host]
        headers += ("Accept: text/html", "X-Forwarded-Proto: https")
        if jar:
            headers += ("Cookie: " + "; ".join(map("=".join, jar.items())),)
        response = self.gateway.request(host, f"/{path}", method, *headers, body=body)
        for line in response.header_values("set-cookie"):
            name, _, value = line.decode().partition(";")[0].partition("=")
            jar[name] = value
            if b"Max-Age=0" in line:
                del jar[name]
        return response

    def follow(self, url: str) -> str:
        response = self.open(url)
        assert response.status in (302, 303), response.body
        return response.header("location")

    def begin(self, url: str) -> dict[str, str]:
        """Return the parameters of the authorization request."""
        return dict(parse_qsl(urlsplit(self.follow(self.follow(url))).query))

    def approve(self, query: dict[str, str], **changes: Any) -> str:
        """Return the URL to which the provider sends the browser."""
        claims: dict[str, Any] = {
            "email": "Ann@work.example",
            "email_verified": True,
            "nonce": query["nonce"],
        }
        self.provider.approve(**(claims | changes))
        return f"{query['redirect_uri']}?code=abc&state={query['state']}"

    def consent(self, page: RawResponse, origin: str = API) -> RawResponse:
        body = f"consent={consent_ticket(page)}".encode()
        return self.open(f"{API}/sign-in", f"Origin: {origin}", method="POST", body=body)

    def code_url(self, url: str, *, consent: bool = False, **claims: Any) -> str:
        url = self.approve(self.begin(url), **claims)
        return self.consent(self.open(url)).header("location") if consent else self.follow(url)

    def sign_in(self, url: str, **claims: Any) -> RawResponse:
        assert self.follow(self.code_url(url, **claims)) == url
        return self.open(url)


def consent_ticket(page: RawResponse) -> str:
    found = re.search(r'name="consent" value="([^"]+)"', page.body.decode())
    assert found, "the visitor was not asked for consent"
    return found[1]


def seen(response: RawResponse) -> list[str]:
    """Return the identity and the credentials that the app received."""
    assert response.status == 200, response.body
    lines = map(": ".join, json.loads(response.body)["headers"])
    return [line for line in lines if line.lower().startswith(("remote", "cookie", "auth"))]


ANN = ["Remote-User: ann@work.example", "Remote-Email: ann@work.example"]


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with ScriptedProvider() as provider:
        settings: dict[str, Any] = {
            "hostnames": ["api.test"],
            "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
            "processes": {"workers": 2},
            **oidc_settings(provider.issuer, []),
        }
        with run_platform(**settings) as platform:
            yield Site(platform, provider)


@pytest.fixture(scope="module")
def app(site: Site) -> App:
    return site.app(hostnames=["wiki.example", "*.wild.example"], origins=["https://ui.example"])


@pytest.fixture(scope="module")
def gateways(site: Site) -> list[Gateway]:
    return [site.platform.gateway, site.platform.cluster.gateway(site.platform.settings)]


@pytest.fixture
def browser(site: Site) -> Browser:
    return Browser(site)


@pytest.mark.smoke
def test_signing_in_and_out(site: Site, app: App, browser: Browser) -> None:
    query = browser.begin(app.url("/a?b=c"))
    assert query["redirect_uri"] == f"{API}/"
    assert "prompt" not in query
    response = browser.open(browser.follow(browser.approve(query)))
    assert code_challenge(site.provider.posts[-1][1]["code_verifier"]) == query["code_challenge"]
    assert response.header("location") == app.url("/a?b=c")
    assert response.header_values("set-cookie")[0].endswith(b"/; Secure; HttpOnly; SameSite=Lax")
    assert list(browser.cookies[app.hostname]) == [SESSION]
    assert ["-login-" in name for name in browser.cookies["api.test"]] == [True]
    browser.open(app.url("/.smartgw/sign-out"), "Sec-Fetch-Site: same-site")
    browser.cookies[app.hostname]["own"] = "1"
    own = "Authorization: token of-the-app"
    assert seen(browser.open(app.url(), own)) == [own, "Cookie: own=1", *ANN]
    assert b"You are signed out" in browser.open(app.url("/.smartgw/sign-out")).body
    assert browser.begin(app.url())["prompt"] == "login"


@pytest.mark.smoke
@pytest.mark.parametrize(
    "claims",
    [
        {"email_verified": False},
        {"email": "ann@homework.example"},
        {"email": "ann@sub.work.example"},
        {"email": "ann@evil.example@work.example"},
        {"email": "ann@wor\u212a.example"},
        {"email": None, "sub": "ann@work.example"},
        {"email": None, "groups": "staffers"},
        {"email": None, "groups": ["x,staff", {"staff": 1}]},
    ],
)
def test_unlisted_people_are_denied(app: App, browser: Browser, claims: dict[str, Any]) -> None:
    response = browser.sign_in(app.url(), **claims)
    assert (response.status, b"Access denied" in response.body) == (403, True)


def test_a_denial_is_explained_and_audited(site: Site, app: App, browser: Browser) -> None:
    overage = {"_claim_names": {"groups": "src1"}}
    page = browser.sign_in(app.url(), sub="busy", email_verified=None, **overage)
    reason = "sent no verified address, and no groups, because you are in too many"
    assert reason in page.body.decode()

    def denials() -> list[str]:
        lines = (site.platform.folder / "audit.jsonl").read_text().splitlines()
        return [line for line in lines if "app.deny" in line and "user:sub:busy" in line]

    wait_until(lambda: any(reason in line for line in denials()))
    path = f"requests?id={page.header('x-request-id')}"
    wait_until(lambda: "matches none of sign_in" in str(site.platform.call_ok("GET", path)))


def test_groups_can_come_from_another_claim(site: Site, app: App) -> None:
    with site.platform.gateway.changed_settings({"oidc": {"groups_claim": "realm.roles"}}):
        response = Browser(site).sign_in(app.url(), userinfo={"realm": {"roles": ["staff"]}})
        assert seen(response) == [*ANN, "Remote-Groups: staff"]
        assert seen(Browser(site).sign_in(app.url(), groups=["staff"])) == ANN


def test_only_named_groups_are_kept(app: App, browser: Browser) -> None:
    groups = [*(f"group-{number}" for number in range(2_000)), "staff"]
    response = browser.sign_in(app.url(), email=None, userinfo={"groups": groups})
    assert seen(response) == ["Remote-User: sub:ann", "Remote-Groups: staff"]


@pytest.mark.smoke
@pytest.mark.parametrize(
    "target", ["//evil.example", "/\\evil.example", "/%0d%0aA:b", "/?rd=https://evil.example"]
)
def test_no_open_redirect(app: App, browser: Browser, target: str) -> None:
    assert browser.follow(browser.code_url(app.url(target))) == app.url(target)


def test_an_origin_that_the_client_chose_needs_consent(app: App, browser: Browser) -> None:
    for url in ("https://any.wild.example/", f"https://{app.hostname}:8444/"):
        assert b"Continue" in browser.open(browser.approve(browser.begin(url))).body
    assert browser.open(f"{API}/sign-in?request=https://evil.example").status == 403


def test_the_owner_of_a_domain_gets_no_code_without_consent(site: Site, browser: Browser) -> None:
    site.app(hostnames=["customer.example"])
    link = Browser(site).follow("https://customer.example/")
    query = dict(parse_qsl(urlsplit(browser.follow(link)).query))
    page = browser.open(browser.approve(query))
    assert b"https://customer.example will learn" in page.body


@pytest.mark.smoke
def test_a_victims_code_is_useless_to_whoever_began(site: Site, app: App, browser: Browser) -> None:
    attacker = Browser(site)
    link = attacker.follow(app.url())
    query = dict(parse_qsl(urlsplit(browser.follow(link)).query))
    url = browser.follow(browser.approve(query))
    page = browser.open(url)
    assert page.status == 403
    assert attacker.open(url).status == 403
    assert page.header("referrer-policy") == "strict-origin"


@pytest.mark.smoke
def test_no_login_csrf(site: Site, app: App, browser: Browser) -> None:
    attacker = Browser(site)
    browser.begin(app.url())
    assert browser.open(attacker.approve(attacker.begin(app.url()))).status == 403
    assert browser.open(attacker.code_url(app.url())).status == 403
    assert browser.open(browser.approve(browser.begin(app.url()), nonce="other")).status == 403
    assert SESSION not in browser.cookies[app.hostname]


def test_a_code_works_once_on_its_own_hostname(
    app: App, browser: Browser, gateways: list[Gateway]
) -> None:
    url = browser.code_url(app.url())
    state = browser.cookies["wiki.example"] = dict(browser.cookies[app.hostname])
    assert browser.open(url.replace(app.hostname, "wiki.example")).status == 403
    browser.follow(url)
    browser.cookies[app.hostname] = state
    for browser.gateway in gateways:
        assert {browser.open(url).status for _ in range(10)} == {403}
    assert browser.open(app.url(), f"Cookie: {SESSION}={url.partition('=')[2]}").status == 302


@pytest.mark.smoke
def test_a_sibling_cannot_plant_a_session(site: Site, app: App, browser: Browser) -> None:
    browser.sign_in(app.url())
    value = browser.cookies[app.hostname][SESSION]
    assert seen(Browser(site).open(app.url(), f"Cookie: {SESSION}={value}")) == ANN
    names = ["smartgw-session", SESSION.lower(), SESSION.replace("_", "%5F")]
    for name in (*names, *(prefix + SESSION for prefix in ("\xa0", "\x85", "=", "a=b, "))):
        assert Browser(site).open(app.url(), f"Cookie: {name}={value}").status == 302


def test_a_session_is_useless_elsewhere(site: Site, browser: Browser) -> None:
    first = site.app(hostnames=["moved.example"])
    assert seen(browser.sign_in("https://moved.example/", consent=True)) == ANN
    value = browser.cookies["moved.example"][SESSION]
    assert browser.open(first.url(), f"Cookie: {SESSION}={value}").status == 302
    assert browser.open(f"{API}/api/v3/whoami", f"Authorization: Bearer {value}").status == 401
    site.put(f"apps/{first.id}", {"hostnames": []})
    site.app(hostnames=["moved.example"])
    assert browser.open("https://moved.example/").status == 302


@pytest.mark.smoke
def test_identity_headers_cannot_be_forged(app: App, browser: Browser) -> None:
    forged = [f"{name}: root" for name in ("Remote-User", "remote_email", "REMOTE.GROUPS")]
    browser.sign_in(app.url())
    assert seen(browser.open(app.url(), *forged)) == ANN
    assert seen(browser.open(app.url(), "Connection: Remote-User")) == ANN
    assert seen(browser.open(app.url("/hooks"), *forged)) == []


@pytest.mark.smoke
def test_exempt_paths(app: App, browser: Browser) -> None:
    for path in ("/hooks", "/hooks/", "/hooks/a%20b.json?next=../x"):
        assert browser.open(app.url(path), method="POST").status == 200
    dots = ("..", "%2e%2E", "%252e%252e", "..;", "..%20", "%c0%ae%c0%ae", "%ef%bc%8e.", ".%09.")
    others = ("/hooksx", "/HOOKS", "/a?/hooks", "/a/hooks", "//hooks", "/hooks%2fa", "/hooks;/a")
    for path in (*others, *(f"/hooks/{segment}/admin" for segment in dots)):
        response = browser.open(app.url(path), "X-Forwarded-Uri: /hooks", method="POST")
        assert response.status == 401, path
    assert browser.open(app.url("/.smartgw/../admin")).status == 404


def test_a_header_cannot_replace_an_exempt_path(app: App, browser: Browser) -> None:
    names = ("X-Original-URL", "x_rewrite_url", "PATH_INFO", "SCRIPT_NAME")
    response = browser.open(app.url("/hooks"), *(f"{name}: /admin" for name in names))
    assert (response.status, b"/admin" in response.body) == (200, False)


def test_an_exempt_path_makes_an_app_partly_public(site: Site, browser: Browser) -> None:
    app = site.app()

    def observe() -> tuple[str, int]:
        access = site.platform.call_ok("GET", f"apps/{app.id}")["access"]
        return access["level"], browser.open(app.url("/hooks"), method="POST").status

    wait_until(lambda: observe() == ("partly_public", 200))
    site.put(f"apps/{app.id}/rules", {"plugins": [{"sign_in": {"domains": ["work.example"]}}]})
    wait_until(lambda: observe() == ("private", 401))


@pytest.mark.smoke
def test_other_origins_cannot_use_a_session(app: App, browser: Browser) -> None:
    browser.sign_in(app.url())
    for header in ("Origin: https://sibling.example", "Origin: null", "Sec-Fetch-Site: same-site"):
        assert browser.open(app.url(), header, method="POST").status == 403
        assert browser.open(app.url(), header, *UPGRADE).status == 403
    assert browser.open(app.url(), "Origin: https://sibling.example").status == 403
    for origin in (app.url(""), "https://ui.example"):
        assert seen(browser.open(app.url(), f"Origin: {origin}", method="POST")) == ANN


def test_parallel_tabs_and_abandoned_attempts(app: App, browser: Browser) -> None:
    for _ in range(12):
        browser.follow(app.url("/" + "a" * 1_000))
    tabs = {url: browser.begin(url) for url in (app.url("/1"), app.url("/2"))}
    for url, query in tabs.items():
        assert browser.follow(browser.follow(browser.approve(query))) == url


@pytest.mark.smoke
def test_api_clients_use_a_key(site: Site, app: App, browser: Browser) -> None:
    assert browser.gateway.request(app.hostname).status == 401
    assert seen(browser.open(app.url(), site.key(app))) == []
    assert browser.open(app.url(), site.key(site.app())).status == 403


def test_a_key_passes_only_the_entries_that_name_its_group(site: Site, browser: Browser) -> None:
    app = site.app()
    routes = [
        {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [STAFF, ONLY_BOB]},
        {
            "name": "api",
            "match": [{"prefix": "/api"}],
            "plugins": [{"require_caller": {"any": True}}],
        },
        {"name": "rest", "plugins": [STAFF]},
    ]
    site.put(f"apps/{app.id}/rules", {"routes": routes})

    def statuses(**fields: object) -> list[int]:
        key = site.key(app, **fields)
        return [browser.open(app.url(path), key).status for path in ("/api", "/", "/admin")]

    assert statuses() == [200, 200, 403]
    assert statuses(groups=[], apps=["*"]) == [200, 403, 403]
    assert statuses(groups=["staff"]) == [200, 403, 403], "that is a group of people"


@pytest.mark.parametrize("changed", ["rule", "key"])
def test_a_websocket_ends_when_its_key_is_no_longer_named(site: Site, changed: str) -> None:
    def hold(connection: Connection) -> None:
        accept_websocket(connection, connection.head())
        connection.head()

    app = site.app(hold)
    key = site.key(app)
    with site.platform.gateway.downstream() as client:
        lines = ("GET / HTTP/1.1", f"Host: {app.hostname}", key, *UPGRADE, "\r\n")
        client.send("\r\n".join(lines).encode())
        assert client.head().status == 101
        assert not client.readable(0.7)
        if changed == "rule":
            site.put(f"apps/{app.id}/rules", {"plugins": [{"sign_in": PEOPLE}]})
        else:
            site.platform.call_ok("PATCH", f"keys/{key.split('_')[1]}", {"groups": []})
        assert client.read_to_end().startswith(b"\x88")


def test_a_strangers_hostname_yields_a_session_only_where_it_is_listed(
    site: Site, browser: Browser
) -> None:
    app = site.app(hostnames=["*"])
    portal = {"sign_in": {**PEOPLE, "hostnames": ["*.customer.test"]}}
    routes = [
        {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [STAFF]},
        {"name": "portal", "plugins": [portal]},
    ]
    site.put(f"apps/{app.id}/rules", {"routes": routes})
    try:
        assert browser.open("https://stranger.test/").status == 403
        assert seen(browser.sign_in("https://a.customer.test/", consent=True)) == ANN
        assert browser.open("https://a.customer.test/admin").status == 403
        assert seen(browser.sign_in(app.url("/admin"))) == ANN
    finally:
        site.platform.call_ok("PUT", f"apps/{app.id}?wait=30&force=true", {})


def test_a_tenants_key_does_not_satisfy_the_platform(site: Site, browser: Browser) -> None:
    app = site.app(tenant="acme")
    key = site.key(app, tenant="acme")
    assert seen(browser.open(app.url(), key)) == []
    own = site.app()
    site.put("plugins", {"plugins": [STAFF]})
    try:
        assert browser.open(app.url(), key).status == 403
        assert browser.open(own.url(), site.key(own)).status == 200
    finally:
        site.put("plugins", {})


def test_a_tenant_learns_nothing_before_consent(site: Site, browser: Browser) -> None:
    app = site.app(tenant="acme")
    query = browser.begin(app.url())
    assert browser.open(f"{API}/?error=denied&state={query['state']}").status == 403
    assert browser.open(browser.approve(query, email="eve@evil.example")).status == 200
    page = browser.open(browser.approve(query))
    assert "frame-ancestors 'none'" in page.header("content-security-policy")
    assert browser.consent(page, app.url("")).status == 403
    assert Browser(site).consent(page).status == 403
    assert browser.open(app.url(f"/.smartgw/callback?code={consent_ticket(page)}")).status == 403
    assert seen(browser.open(browser.follow(browser.consent(page).header("location")))) == ANN


def test_the_plugin_on_one_route(site: Site, browser: Browser) -> None:
    app = site.app()
    admin = {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [STAFF]}
    docs = {"name": "docs", "match": [{"prefix": "/docs"}]}
    site.put(f"apps/{app.id}/rules", {"routes": [admin, docs]})
    assert seen(browser.sign_in(app.url("/admin"))) == ANN
    assert seen(browser.open(app.url("/docs"), "Remote-User: root")) == []


def test_the_app_cannot_set_the_cookie_or_fill_a_cdn(site: Site, browser: Browser) -> None:
    head = (
        f"HTTP/1.1 200 OK\r\nSet-Cookie: {SESSION}=x\r\nSet-Cookie: ={SESSION}=x\r\n"
        "Set-Cookie: own=1\r\nCache-Control: public, max-age=60, s-maxage=600\r\n"
        "CDN-Cache-Control: max-age=600\r\nContent-Length: 0\r\n\r\n"
    )
    response = browser.sign_in(site.app(respond_raw(head.encode())).url())
    assert response.header("set-cookie") == "own=1"
    assert response.header("cache-control") == "private, max-age=60"
    assert not response.header("cdn-cache-control")


def test_changed_rules_affect_sessions_and_websockets(site: Site, browser: Browser) -> None:
    def hold(connection: Connection) -> None:
        accept_websocket(connection, connection.head())
        connection.head()

    app = site.app(hold)
    browser.follow(browser.code_url(app.url()))
    cookie = f"Cookie: {SESSION}={browser.cookies[app.hostname][SESSION]}"
    with browser.gateway.downstream() as client:
        lines = ("GET / HTTP/1.1", f"Host: {app.hostname}", cookie, *UPGRADE, "\r\n")
        client.send("\r\n".join(lines).encode())
        assert client.head().status == 101
        assert not client.readable(0.7)
        site.put(f"apps/{app.id}/rules", {"plugins": [STAFF, ONLY_BOB]})
        assert client.read_to_end().startswith(b"\x88")
    assert browser.open(app.url()).status == 403
    # The session does not say whether the visitor is in a group that was not named before.
    site.put(f"apps/{app.id}/rules", {"plugins": [{"sign_in": {"groups": ["new"]}}]})
    assert browser.open(app.url()).status == 302


def test_an_event_stream_ends_whatever_the_client_accepts(site: Site, browser: Browser) -> None:
    def stream(connection: Connection) -> None:
        connection.head()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n")
        connection.head()

    app = site.app(stream)
    browser.follow(browser.code_url(app.url()))
    cookie = f"Cookie: {SESSION}={browser.cookies[app.hostname][SESSION]}"
    with browser.gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {app.hostname}\r\n{cookie}\r\n\r\n".encode())
        assert client.head().status == 200
        assert client.chunk() == b"data: 1\n\n"
        assert not client.readable(0.7)
        site.put(f"apps/{app.id}/rules", {"plugins": [ONLY_BOB]})
        assert b"data: 1" not in client.read_to_end()


def hold_streams(connection: Connection) -> None:
    """Serve a WebSocket or a response that never ends."""
    request = connection.head()
    if request.header_values("upgrade"):
        accept_websocket(connection, request)
    else:
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nbegun")
    connection.wait_closed()


class Visitor:
    """A session with a WebSocket and a stream at each gateway."""

    def __init__(
        self, site: Site, app: App, gateways: list[Gateway], stack: ExitStack, **claims: Any
    ) -> None:
        self.browser = Browser(site)
        self.browser.follow(self.browser.code_url(app.url(), **claims))
        cookie = f"Cookie: {SESSION}={self.browser.cookies[app.hostname][SESSION]}"
        self._head = f"GET / HTTP/1.1\r\nHost: {app.hostname}\r\n{cookie}\r\n"
        self._gateways = gateways
        self._stack = stack
        self.streams = [self._send(gateway, UPGRADE) for gateway in gateways]
        assert {stream.head().status for stream in self.streams} == {101}
        for gateway in gateways:
            self.streams.append(self._send(gateway))
            self.streams[-1].read_until(b"begun")

    def _send(self, gateway: Gateway, lines: tuple[str, ...] = ()) -> Downstream:
        client = self._stack.enter_context(gateway.downstream())
        client.send((self._head + "\r\n".join((*lines, "\r\n"))).encode())
        return client

    def statuses(self) -> set[int]:
        """Present a copy of the cookie to all workers."""
        return {self._send(gateway).head().status for gateway in self._gateways * 6}

    def assert_ended(self) -> None:
        assert all(stream.closed() for stream in self.streams)
        wait_until(lambda: self.statuses() == {401})

    def assert_active(self) -> None:
        assert self.statuses() == {200}
        assert not any(stream.closed(0.2) for stream in self.streams)


def test_signing_out_ends_only_that_session(site: Site, gateways: list[Gateway]) -> None:
    app = site.app(hold_streams)
    with ExitStack() as stack:
        laptop, phone = (Visitor(site, app, gateways, stack) for _ in range(2))
        assert b"You are signed out" in laptop.browser.open(app.url("/.smartgw/sign-out")).body
        laptop.assert_ended()
        phone.assert_active()


def test_the_api_hostname_signs_out_of_all_apps(site: Site, app: App, browser: Browser) -> None:
    apps, phone = (app, site.app()), Browser(site)
    phone.sign_in(app.url())
    for each in apps:
        assert seen(browser.sign_in(each.url())) == ANN
    # A sign-in that somebody else began must not make the API hostname forget the real session.
    link = Browser(site).follow(app.url())
    browser.follow(browser.approve(dict(parse_qsl(urlsplit(browser.follow(link)).query))))
    assert browser.open(f"{API}/sign-out", f"Origin: {API}", method="POST").status == 200
    wait_until(lambda: {browser.open(each.url()).status for each in apps * 4} == {302})
    assert seen(phone.open(app.url())) == ANN
    assert browser.begin(app.url())["prompt"] == "login"
    browser.sign_in(app.url())
    assert "prompt" not in browser.begin(apps[1].url())


def test_workers_and_forms_without_a_session(app: App, browser: Browser) -> None:
    script = ("Service-Worker: script", "Sec-Fetch-Mode: no-cors")
    assert b"skipWaiting" in browser.open(app.url("/sw.js"), *script).body
    page = browser.open(app.url(), "Sec-Fetch-Mode: navigate", method="POST")
    assert (page.status, f'href="{API}/sign-in?'.encode() in page.body) == (401, True)
    browser.sign_in(app.url())
    assert seen(browser.open(app.url("/sw.js"), *script)) == ANN


def test_an_unlisted_person_stores_nothing(site: Site, app: App, browser: Browser) -> None:
    before = site.platform.stored_values().keys()
    assert browser.sign_in(app.url(), email="eve@evil.example").status == 403
    assert browser.open(f"{API}/sign-out", f"Origin: {API}", method="POST").status == 200
    assert b"You are signed out" in browser.open(app.url("/.smartgw/sign-out")).body
    assert not any("sign_outs" in key for key in site.platform.stored_values().keys() - before)


@pytest.mark.parametrize(
    ("name", "claims"),
    [
        ("Fired@work.example", {"email": "fired@Work.example"}),
        ("sub:Fired", {"email": None, "sub": "Fired", "groups": ["staff"]}),
    ],
)
def test_one_command_ends_all_sessions_of_a_person(
    site: Site, gateways: list[Gateway], name: str, claims: dict[str, Any]
) -> None:
    apps = [site.app(hold_streams), site.app(hold_streams, tenant="acme")]
    with ExitStack() as stack:
        colleague = Visitor(site, apps[0], gateways, stack)
        first = Visitor(site, apps[0], gateways, stack, **claims)
        second = Visitor(site, apps[1], gateways, stack, consent=True, **claims)
        late = Browser(site)
        consent_page = late.open(late.approve(late.begin(apps[1].url()), **claims))
        assert run("tokens", "revoke", f"user:{name}", "--endpoint", site.platform.url)[0] == 0
        first.assert_ended()
        second.assert_ended()
        assert late.open(late.consent(consent_page).header("location")).status == 403
        colleague.assert_active()
        Visitor(site, apps[0], gateways, stack, **claims).assert_active()


def test_revoking_a_mistyped_person_gets_a_warning(site: Site) -> None:
    policy = {"plugins": [{"sign_in": {"emails": ["leaver@work.example"]}}]}
    site.platform.call_ok("PUT", "policies/leavers", policy)
    revoke = ("tokens", "revoke", "--endpoint", site.platform.url)
    assert "did you mean leaver@work.example?" in " ".join(
        run(*revoke, "user:laever@work.example")[2].split()
    )
    assert "warning" not in run(*revoke, "user:leaver@work.example")[2]


def test_strangers_do_not_interrupt_a_sign_in(site: Site, app: App, browser: Browser) -> None:
    """Uploads that stall evict only each other, and aborting them logs no traceback."""
    head = (
        "POST /sign-in HTTP/1.1\r\nHost: api.test\r\nX-Forwarded-Proto: https\r\n"
        "X-Forwarded-For: 192.0.2.{}\r\nContent-Length: 9\r\n\r\n"
    )
    url = browser.approve(browser.begin(app.url()))
    posts = len(site.provider.posts)
    site.provider.responsive.clear()
    with ThreadPoolExecutor() as executor, ExitStack() as stack:
        stack.callback(site.provider.responsive.set)
        callback = executor.submit(browser.open, url)
        wait_until(lambda: len(site.provider.posts) > posts)
        strangers = [stack.enter_context(browser.gateway.downstream()) for _ in range(64)]
        for number, stranger in enumerate(strangers):
            stranger.send(head.format(number).encode())
        sockets = [stranger.socket for stranger in strangers]
        wait_until(lambda: len(select.select(sockets, [], [], 0)[0]) >= 32)
    assert callback.result().status == 303
    assert Browser(site).sign_in(app.url()).status == 200
    assert "Traceback" not in browser.gateway.log()


def test_sessions_outlast_the_provider(site: Site, app: App, browser: Browser) -> None:
    browser.sign_in(app.url())
    newcomer = Browser(site)
    url = newcomer.approve(newcomer.begin(app.url()))
    site.provider.answers["/token"] = 503, {}
    assert newcomer.open(url).status == 502
    assert seen(browser.open(app.url())) == ANN


def test_status_reports_a_wrong_client_secret(site: Site, app: App, browser: Browser) -> None:
    url = browser.approve(browser.begin(app.url()))
    site.provider.answers["/token"] = 401, {"error": "invalid_client"}
    assert browser.open(url).status == 502
    problems = browser.gateway.problems
    wait_until(lambda: "oidc.client_secret" in str(problems().get("sign_in_failing")))
    browser.sign_in(app.url())
    wait_until(lambda: "sign_in_failing" not in problems())


def test_the_audit_log_has_the_visitor_but_no_secret(site: Site, browser: Browser) -> None:
    app = site.app()
    url = browser.code_url(app.url(), email="audited@work.example")
    browser.follow(url)
    audit = site.platform.folder / "audit.jsonl"
    wait_until(lambda: "user:audited@work.example" in audit.read_text())
    for secret in (url.partition("=")[2], browser.cookies[app.hostname][SESSION]):
        assert secret not in audit.read_text() + browser.gateway.log()


def test_explain(site: Site, app: App) -> None:
    result = site.platform.call_ok("GET", f"explain?host={app.hostname}")
    assert result["depends_on"] == ["who signs in (sign_in)"]


def test_a_remote_gateway_fails_closed(site: Site, browser: Browser) -> None:
    app = site.app(tenant="far")
    browser.gateway = site.platform.remote_gateway("edge", "far").start()
    try:
        wait_until(lambda: b"remote gateways cannot" in browser.gateway.request(app.hostname).body)
        assert browser.open(app.url()).status == 503
    finally:
        browser.gateway.stop()
        site.platform.call_ok("DELETE", "gateways/edge")


def test_a_cached_session_expires(site: Site, app: App, browser: Browser) -> None:
    config = OidcConfig(issuer=site.provider.issuer, client_id=CLIENT_ID)
    tickets = Tickets(Encryptor([identity_of("the vault")]), config)

    def is_admitted() -> bool:
        return browser.open(app.url()).status == 200

    def start_short_session() -> bool:
        audience = ["default", app.id, app.hostname]
        ticket = Ticket(expires=int(time.time()) + 2, audience=audience, groups=["staff"])
        browser.cookies[app.hostname][SESSION] = tickets.seal(Purpose.SESSION, ticket)
        return all(is_admitted() for _ in range(8))  # fills the cache of both workers

    wait_until(start_short_session)
    wait_until(lambda: not is_admitted())


@pytest.mark.usefixtures("app")
def test_a_provider_in_use_cannot_be_removed(site: Site) -> None:
    endpoint = f"127.0.0.1:{site.platform.gateway.internal_port}"
    keys = ("oidc.issuer", "oidc.client_id", "oidc.client_secret")
    status, _, errors = run("config", "unset", *keys, "--endpoint", endpoint)
    assert status != 0
    assert "needs an identity provider" in errors
