"""Links that sign in, on real gateways."""

import json
import re
import time
from collections.abc import Iterator
from functools import partial
from html import unescape
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from smartgw.cli.main import main
from smartgw.control.api.models import rfc3339
from smartgw.features.sign_in.links.records import MAX_LINKS
from tests.support.api import issuer
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.password_apps import (
    ANNA,
    API,
    RULE,
    SIGNED_IN,
    App,
    Client,
    platform_wide,
    seen,
    stream,
)
from tests.support.gateways.tenant_gateways import GatewayApi, Platform, run_platform

PAGE = f"{API}/sign-in/link"
ADMINS = {"sign_in": {"users": {"root": ANNA}}}
type Link = dict[str, Any]


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    proxy = {"trusted_proxies": ["127.0.0.1/32"]}
    oidc = {"issuer": "https://127.0.0.1:1", "client_id": "unused"}
    with run_platform(hostnames=["api.test"], proxy=proxy, oidc=oidc) as platform:
        platform.call_ok("PUT", "tenants/acme", {})
        yield platform


@pytest.fixture(scope="module")
def app(platform: Platform) -> App:
    return App(platform)


@pytest.fixture
def client(platform: Platform) -> Client:
    return Client(platform.gateway)


def create(app: App, **fields: object) -> Link:
    link: Link = app.platform.call_ok("POST", f"apps/{app.id}/links?wait=30", fields)
    return link


def post(
    client: Client, link: Link, *headers: str, origin: str = API, **fields: str
) -> RawResponse:
    body = urlencode({"secret": urlsplit(link["url"]).fragment, **fields}).encode()
    return client.send(PAGE, f"Origin: {origin}", *headers, method="POST", body=body)


def callback_of(page: RawResponse) -> str:
    found = re.search(rb'action="([^"]+)"', page.body)
    assert found, page.body
    return unescape(found[1].decode())


def open_link(client: Client, link: Link, *headers: str) -> RawResponse:
    callback = callback_of(post(client, link, *headers, confirmed="yes"))
    response = client.send(callback, f"Origin: {API}", method="POST")
    assert response.status == 302, response.body
    return response


def set_rules(app: App, **rules: object) -> None:
    app.platform.call_ok("PUT", f"apps/{app.id}/rules?wait=30&force=true", rules)


def test_a_link_works_across_gateways_until_it_is_revoked(
    platform: Platform, app: App, client: Client
) -> None:
    link = create(app, name="reviewers", path="//example.com/a?b=c")
    assert link["url"].startswith(f"{PAGE}#")
    second = client.gateway = platform.cluster.gateway(platform.settings)
    assert b"replaceState" in client.send(PAGE).body
    callback = callback_of(post(client, link))
    client.gateway = platform.gateway
    opened = client.send(callback, f"Origin: {API}", method="POST")
    assert opened.header("location") == f"{app.url}//example.com/a?b=c"
    assert seen(client.send(app.url, "Remote-User: anna")) == [f"Remote-User: link:{link['id']}"]
    assert Client(second).send(callback, f"Origin: {API}", method="POST").status == 403
    assert client.send(app.url, "Sec-Fetch-Site: same-site", method="POST").status == 403

    def listed() -> list[Link]:
        links = platform.call_ok("GET", f"apps/{app.id}/links")["links"]
        return [each for each in links if each["id"] == link["id"]]

    wait_until(lambda: listed()[0]["last_used"])
    platform.call_ok("DELETE", f"apps/{app.id}/links/{link['id']}?wait=30")
    assert not listed()
    for client.gateway in (platform.gateway, second):
        assert client.send(app.url).status == 401
        assert post(client, link).status == 403


def test_the_secret_is_recorded_nowhere(platform: Platform, app: App, client: Client) -> None:
    key = {"Idempotency-Key": "a-link-for-the-reviewers"}
    link = platform.call("POST", f"apps/{app.id}/links?wait=30", {}, headers=key).body
    assert platform.call("POST", f"apps/{app.id}/links", {}, headers=key).body["url"] == link["url"]
    open_link(client, link)
    post(client, link, origin="https://evil.test")
    texts = [client.send(app.url).body]
    for path in ("changes", "requests", f"apps/{app.id}/links"):
        texts.append(json.dumps(platform.call_ok("GET", path)).encode())
    assert f"Created link {link['id']} for app {app.id}".encode() in texts[1]
    files = {*platform.folder.rglob("*"), *platform.gateway.folder.rglob("*")}
    written = [path.read_bytes() for path in files if path.is_file()]
    assert any(link["id"].encode() in text for text in written)
    secret = urlsplit(link["url"]).fragment.encode()
    assert not any(secret in text for text in (*texts, *written))


@pytest.mark.parametrize("ending", ["revocation", "expiry"])
def test_streams_end_with_the_link(platform: Platform, client: Client, ending: str) -> None:
    app = App(platform, stream)
    link = create(app, expires=rfc3339(time.time() + (5 if ending == "expiry" else 600)))
    open_link(client, link)
    host = urlsplit(app.url).netloc
    cookie = "; ".join(map("=".join, client.cookies[host].items()))
    with client.gateway.downstream() as connection:
        head = f"Host: {host}\r\nX-Forwarded-Proto: https\r\nCookie: {cookie}"
        connection.send(f"GET / HTTP/1.1\r\n{head}\r\n\r\n".encode())
        assert connection.head().status == 200
        assert connection.chunk() == b"data: 1\n\n"
        if ending == "revocation":
            platform.call_ok("DELETE", f"apps/{app.id}/links/{link['id']}")
        assert b"data" not in connection.read_to_end()
    assert post(client, link).status == 403


def test_a_link_passes_only_the_sign_in_of_the_whole_app(
    platform: Platform, client: Client
) -> None:
    app = App(platform)
    open_link(client, create(app))
    routes = [
        {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [ADMINS]},
        {"name": "rest", "match": [{"prefix": "/"}]},
    ]
    set_rules(app, plugins=[{"sign_in": RULE}], routes=routes)
    assert client.send(app.url).status == 200
    assert client.send(f"{app.url}/admin").status == 401
    with platform_wide(platform, {"sign_in": RULE}):
        assert client.send(app.url).status == 401
    set_rules(app, plugins=[{"sign_in": RULE}, {"ip_filter": {"allow": ["198.51.100.0/24"]}}])
    assert client.send(app.url).status == 403
    set_rules(app, routes=routes)
    assert platform.call("POST", f"apps/{app.id}/links", {}).outcome == (409, "no_sign_in")


def test_a_link_opens_no_other_app_of_its_policy(platform: Platform, client: Client) -> None:
    platform.call_ok("PUT", "policies/staff", {"plugins": [{"sign_in": RULE}]})
    front, back = App(platform, policy="staff"), App(platform, policy="staff")
    routes = [
        {"name": "api", "match": [{"prefix": "/api"}], "to": "back"},
        {"name": "rest", "match": [{"prefix": "/"}]},
    ]
    set_rules(back)
    set_rules(front, upstreams={"back": {"app": back.id}}, routes=routes)
    open_link(client, create(front))
    assert client.send(front.url).status == 200
    assert client.send(f"{front.url}/api").status == 403
    client.cookies[urlsplit(back.url).netloc] = client.cookies[urlsplit(front.url).netloc]
    assert client.send(back.url).status == 401
    colleague = Client(platform.gateway)
    colleague.sign_in(f"{front.url}/")
    open_link(colleague, create(front))
    assert seen(colleague.send(f"{front.url}/api")) == SIGNED_IN


def test_a_link_replaces_single_sign_on(platform: Platform, client: Client) -> None:
    app = App(platform)
    app.set_rules({"domains": ["example.com"]})
    link = create(app)
    assert client.send(app.url).status == 401
    open_link(client, link)
    assert seen(client.send(app.url)) == [f"Remote-User: link:{link['id']}"]


def test_other_sites_cannot_use_the_steps_of_a_link(app: App, client: Client) -> None:
    link = create(app)
    assert post(client, link, origin="https://evil.test").status == 403
    callback = callback_of(post(client, link))
    assert client.send(callback, "Origin: https://evil.test", method="POST").status == 403
    assert client.send(callback_of(post(client, link))).status == 403
    assert client.send(app.url).status == 401


def test_signing_out_ends_only_that_session(platform: Platform, app: App, client: Client) -> None:
    link, other = create(app), Client(platform.gateway)
    open_link(client, link)
    open_link(other, link)
    host = urlsplit(app.url).netloc
    stolen = dict(client.cookies[host])
    client.send(f"{app.url}/.smartgw/sign-out")
    client.cookies[host] = stolen
    assert (client.send(app.url).status, other.send(app.url).status) == (401, 200)


def test_a_tenant_gets_no_redirect_from_the_api_hostname(
    platform: Platform, client: Client
) -> None:
    link = create(App(platform, tenant="acme"))
    page = post(client, link)
    assert b"Continue" in page.body
    assert b"<script>" not in page.body
    assert "frame-ancestors 'none'" in page.header("content-security-policy")
    cookie = open_link(client, link, "Sec-Fetch-Dest: iframe").header_values("set-cookie")[0]
    assert cookie.endswith(b"SameSite=None; Partitioned")


def test_who_may_create_a_link(platform: Platform, app: App) -> None:
    own, sibling = App(platform, tenant="acme"), App(platform, tenant="acme")

    def status(target: App, **scope: object) -> int:
        body = {"name": f"t{time.monotonic_ns()}", "tenant": "acme", **scope}
        token = platform.call_ok("POST", "tokens", body, platform.gateway.operator_token())
        created = platform.call("POST", f"apps/{target.id}/links", {}, token["token"])
        if created.status == 201:
            path = f"apps/{target.id}/links/{created.body['id']}"
            platform.call_ok("DELETE", path, token=token["token"])
        return created.status

    assert (status(own), status(app)) == (201, 404)
    assert status(own, permissions=["read"]) == 403
    assert status(own, apps=[own.id]) == 201
    assert status(sibling, apps=[own.id]) in (403, 404)


@pytest.mark.parametrize(
    "body",
    [
        {"hostname": "example.com"},
        {"path": "https://example.com/"},
        {"path": "/\r\nSet-Cookie: a=b"},
        {"name": "a\nb"},
        {"expires": "2020-01-01T00:00:00Z"},
        {"expires": "2999-01-01T00:00:00Z"},
    ],
)
def test_invalid_links_are_refused(platform: Platform, app: App, body: dict[str, str]) -> None:
    response = platform.call("POST", f"apps/{app.id}/links", body)
    assert (response.status, response.body["error"]["pointer"]) == (400, f"/{min(body)}")


def test_links_end_for_good_with_a_transfer_or_a_deletion(
    platform: Platform, client: Client
) -> None:
    app = App(platform)
    for method, body in (("PATCH", {"tenant": "acme"}), ("DELETE", None)):
        link = create(app)
        open_link(client, link)
        changed = platform.call(method, f"apps/{app.id}?force=true", body)
        undo = {"generation": int(changed.headers["Smartgw-Generation"]), "force": True}
        platform.call_ok("POST", "rollbacks?wait=30", undo)
        assert platform.call_ok("GET", f"apps/{app.id}/links")["links"] == []
        assert (post(client, link).status, client.send(app.url).status) == (403, 401)
    revoked = platform.call("DELETE", f"apps/{app.id}/links/{create(app)['id']}")
    undo = {"generation": int(revoked.headers["Smartgw-Generation"]), "force": True}
    assert platform.call("POST", "rollbacks", undo).status in (404, 409)


def test_an_app_with_the_most_links_can_be_deleted(platform: Platform) -> None:
    app = App(platform)
    created = [platform.call("POST", f"apps/{app.id}/links", {}) for _ in range(MAX_LINKS + 1)]
    assert [each.status for each in created] == [201] * MAX_LINKS + [409]
    platform.call_ok("DELETE", f"apps/{app.id}?force=true")
    assert not any(app.id.encode().hex() + "." in key for key in platform.stored_values())


def test_the_commands(
    platform: Platform, app: App, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    def links(*words: str) -> str:
        login = ("--endpoint", platform.url, "--token", issuer.token())
        assert main(["apps", "links", *words, *login]) == 0
        return capsys.readouterr().out

    link = {"url": links("create", app.id, "--name", "auditor", "--expires", "2h").strip()}
    wait_until(lambda: post(client, link).status == 200)
    row = next(line for line in links("list", app.id).splitlines() if "auditor" in line)
    assert "Revoked link" in links("revoke", app.id, row.split()[0])
    assert post(client, link).status == 403


@pytest.mark.extended
def test_a_link_works_in_another_cluster_until_its_app_expires(tmp_path: Path) -> None:
    settings = {"hostnames": ["api.test"], "proxy": {"trusted_proxies": ["127.0.0.1/32"]}}
    with Federation(tmp_path, ("c1", "c2"), settings=settings) as clusters:
        app_id, owner = clusters.app("c2"), clusters.gateways["c2"]
        clusters.host("c2", app_id)
        call = partial(GatewayApi(owner).call_ok, token=owner.operator_token())
        call("PUT", f"apps/{app_id}/rules", {"plugins": [{"sign_in": RULE}]})
        link = call("POST", f"apps/{app_id}/links?wait=30", {})
        client, url = Client(clusters.gateways["c1"]), f"https://{clusters.hostname(app_id)}"
        open_link(client, link)
        assert seen(client.send(url, method="POST")) == [f"Remote-User: link:{link['id']}"]
        call("PATCH", f"apps/{app_id}", {"expire_after": 1})
        wait_until(lambda: post(client, link).status == 403)
        wait_until(lambda: client.send(url).status == 404)
