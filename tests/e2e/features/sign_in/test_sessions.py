"""One password session for the apps of a policy, on two gateways whose clocks move."""

import json
import re
from collections.abc import Iterator
from html import unescape
from typing import Any
from urllib.parse import urlsplit

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import Connection
from tests.support.clients.cookie_client import CookieClient
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.private_site import (
    API,
    API_HOSTNAME,
    DAY,
    HOUR,
    PASSWORD,
    USERS,
    PrivateSite,
    run_private_site,
)

pytestmark = pytest.mark.slow

SIGN_OUT = f"{API}/sign-out"
WORKER = ("Service-Worker: script", "Sec-Fetch-Site: same-origin")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrivateSite]:
    with run_private_site(tmp_path_factory.mktemp("sessions")) as site:
        yield site


@pytest.fixture
def client(site: PrivateSite) -> Iterator[CookieClient]:
    yield CookieClient(*site.gateways)
    site.reset_clocks()


def sign_in(client: CookieClient, url: str, username: str = "anna") -> None:
    page = client.enter_password(client.open(url), username, PASSWORD)
    assert (page.url, page.response.status) == (url, 200), page


def opens(client: CookieClient, url: str) -> bool:
    """Return whether an app opens without a prompt. Otherwise, it must show the form."""
    page = client.open(url)
    assert page.is_form or (page.url, page.response.status) == (url, 200), page
    return not page.is_form


def test_a_session_covers_one_policy_of_one_tenant(site: PrivateSite, client: CookieClient) -> None:
    staff = site.policy()
    site.put("tenants/acme", {})
    site.put("apps/foreign", {"tenant": "acme", "policy": site.policy(staff, "acme")})
    first, second, other = site.app(staff), site.app(staff), site.app(site.policy())
    sign_in(client, first)
    assert b'"Remote-User", "anna"' in client.open(second).response.body
    assert not opens(client, other)
    assert not opens(client, API.replace("api.", "foreign."))
    # Somebody else may be listening on another port of the app's hostname.
    link = CookieClient(*site.gateways).open(second.replace(".test/", ".test:8444/")).url
    form = client.open(link)
    assert form.is_form
    site.advance(HOUR)
    assert b">Continue<" in client.send(link).body
    assert b">Continue<" in client.enter_password(form, "anna", PASSWORD).response.body


def test_a_named_listener_gets_no_code_for_the_hostname_of_another_app(
    site: PrivateSite, client: CookieClient
) -> None:
    def form_url(hostname: str) -> str:
        headers = f"Host: {hostname}\r\nAccept: text/html\r\nX-Forwarded-Proto: https"
        with Downstream(("127.0.0.1", site.pool_port)) as stranger:
            stranger.send(f"GET / HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            return stranger.read_response().header("location")

    policy = site.policy()
    listener = f"/api/v3/listeners/c1/{site.pool_port}?wait=30"
    assert site.gateways[0].internal(listener, "PUT", {"listener": "lan"})[0] < 300
    hostnames = [API_HOSTNAME.replace("api.", "*."), "lan.test"]
    site.put("apps/lan", {"policy": policy, "listener": "lan", "hostnames": hostnames})
    site.put("apps/thief", {})
    sign_in(client, site.app(policy))
    assert client.open(form_url(API_HOSTNAME.replace("api.", "thief."))).is_form
    skipped = client.send(form_url("lan.test"), "Accept: text/html")
    assert skipped.header("location").startswith("https://lan.test/.smartgw/callback?code=")

    # Any tenant can take a label, so not even the policy can vouch for the base domain.
    wildcards = [hostnames[0], "*.lan.test"]
    site.put(
        "apps/lan", {"policy": policy, "listener": "lan", "hostnames": [*wildcards, "lan.test"]}
    )
    assert client.open(form_url("a.lan.test")).is_form
    site.policy(policy, hostnames=wildcards)
    assert client.open(form_url(API_HOSTNAME.replace("api.", "thief."))).is_form
    assert client.send(form_url("a.lan.test"), "Accept: text/html").status == 303


def test_a_sign_out_that_cannot_be_stored_can_be_repeated(
    site: PrivateSite, client: CookieClient
) -> None:
    policy = site.policy()
    first, second = site.app(policy), site.app(policy)
    sign_in(client, first)
    site.cluster.nats.kill()
    try:
        assert client.post(SIGN_OUT).response.status == 503
        assert not opens(client, second)
    finally:
        site.cluster.nats.start()
    wait_until(lambda: all(gateway.revision() for gateway in site.gateways))
    wait_until(lambda: client.post(SIGN_OUT).response.status == 200)
    wait_until(lambda: not opens(client, first))


def test_a_platform_session_covers_one_tenant(site: PrivateSite, client: CookieClient) -> None:
    urls = [API.replace("api.", f"{app_id}.") for app_id in ("a1", "a2", "b1")]
    for app_id in ("a1", "a2", "b1"):
        site.put(f"tenants/{app_id[0]}", {})
        site.put(f"apps/{app_id}", {"tenant": app_id[0]})
    site.put("plugins", {"plugins": [{"sign_in": {"users": USERS}}]})
    try:
        form = client.open(urls[0])
        client.enter_password(form, "anna", PASSWORD)
        assert [client.open(url).is_form for url in urls] == [False, False, True]
        site.advance(HOUR)
        expired = client.send(form.url)
        assert (expired.status, b">Continue<" in expired.body) == (200, True)
    finally:
        site.put("plugins", {})


def test_an_app_cannot_name_a_policy_in_its_own_entry(site: PrivateSite) -> None:
    site.put("apps/impostor", {})
    with pytest.raises(AssertionError, match="is unknown"):
        site.put("apps/impostor/rules", {"plugins": [{"sign_in": {"users": USERS, "policy": "a"}}]})


def test_only_a_navigation_skips_the_form(site: PrivateSite, client: CookieClient) -> None:
    url = site.app(site.policy())
    form = client.open(url)
    client.enter_password(form, "anna", PASSWORD)
    assert client.send(form.url, "Sec-Fetch-Mode: no-cors").status == 200
    assert b"You are signed in" in client.open(form.url).response.body


def test_a_cookie_lasts_as_long_as_its_session(site: PrivateSite, client: CookieClient) -> None:
    url = site.app(site.policy(session_seconds=7 * DAY))
    sign_in(client, url)
    site.advance(6 * DAY)
    response = client.send(url)
    assert (response.status, response.header("set-cookie")) == (200, "")
    site.advance(DAY + HOUR)
    assert client.send(url).status == 401
    assert not opens(client, url)


def test_a_stream_ends_with_its_session(site: PrivateSite, client: CookieClient) -> None:
    def stream(connection: Connection) -> None:
        while connection.head().raw_target != b"/events":
            connection.reply()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n")
        connection.wait_closed()

    policy = site.policy()
    url = site.app(policy, stream)
    sign_in(client, url)
    host = urlsplit(url).netloc
    cookie = "; ".join(map("=".join, client.cookies[host].items()))
    with site.gateways[0].downstream() as events:
        events.send(f"GET /events HTTP/1.1\r\nHost: {host}\r\nCookie: {cookie}\r\n\r\n".encode())
        assert events.head().status == 200
        assert events.chunk() == b"data: 1\n\n"
        site.advance(13 * HOUR)
        site.policy(policy, session_seconds=DAY)
        assert not events.readable(1.2)
        site.advance(12 * HOUR)
        assert b"data" not in events.read_to_end()


@pytest.mark.parametrize(
    "change",
    [
        {"session_seconds": HOUR},
        {"users": {"bo": USERS["bo"]}},
        {"users": {"anna": hash_password(b"another", b"b" * 16)}},
    ],
    ids=["shorter", "removed", "new password"],
)
def test_a_change_ends_both_sessions(
    site: PrivateSite, client: CookieClient, change: dict[str, object]
) -> None:
    policy = site.policy()
    url = site.app(policy)
    sign_in(client, url)
    site.advance(2 * HOUR)
    assert opens(client, url)
    site.policy(policy, "default", **change)
    assert not opens(client, url)


@pytest.mark.parametrize("place", ["policy", "rules", "platform"])
def test_a_rollback_restores_a_password_but_not_its_sessions(
    site: PrivateSite, client: CookieClient, place: str
) -> None:
    def call(method: str, path: str, body: object = None) -> Any:
        status, response = site.gateways[0].internal(f"/api/v3/{path}", method, body)
        assert status == 200, response
        return json.loads(response)

    policy = site.policy() if place == "policy" else None
    url = site.app(policy)
    rules = f"apps/{url.removeprefix('https://').partition('.')[0]}/rules"
    path = {"policy": f"policies/{policy}", "rules": rules, "platform": "plugins"}[place]
    stored = call("GET", rules) if place == "rules" else {}
    kept = {name: stored[name] for name in ("routes", "upstreams") if name in stored}
    # The other tests sign in as anna, and a sign-out of the platform's covers every app.
    users = {"cy": USERS["anna"], "bo": USERS["bo"]}
    bystander = CookieClient(*site.gateways)
    try:
        site.put(path, {**kept, "plugins": [{"sign_in": {"users": users}}]})
        sign_in(client, url, "cy")
        sign_in(bystander, url, "bo")
        site.put(path, {**kept, "plugins": [{"sign_in": {"users": {"bo": users["bo"]}}}]})
        removal = call("GET", "changes?limit=1")["changes"][0]
        call("POST", "rollbacks?wait=30", {"generation": removal["generation"]})
        assert (opens(client, url), opens(bystander, url)) == (False, True)
        sign_in(client, url, "cy")
    finally:
        site.put("plugins", {})


@pytest.mark.parametrize("place", ["app", "app without a cookie", "form"])
def test_signing_out_ends_copies_in_all_apps(
    site: PrivateSite, client: CookieClient, place: str
) -> None:
    policy = site.policy()
    first, second, unvisited = (site.app(policy) for _ in range(3))
    phone = CookieClient(*site.gateways)
    sign_in(phone, first)
    sign_in(client, first)
    assert opens(client, second)
    stolen = client.copy_cookies()
    start = {"app": first, "app without a cookie": unvisited}.get(place)
    page = client.open(f"{start}.smartgw/sign-out" if start else SIGN_OUT)
    if place != "app":
        assert client.send(SIGN_OUT, f"Origin: {first[:-1]}", method="POST").status == 403
        assert opens(client, second)
        page = client.post(page.url)
    assert b"You are signed out" in page.response.body
    client.cookies.update(stolen)
    wait_until(lambda: {client.send(url).status for url in (first, first, second, second)} == {401})
    assert not any(opens(client, url) for url in (first, second, unvisited))

    # A later sign-out deletes the records that have expired.
    site.advance(29 * DAY)
    later = CookieClient(*site.gateways)
    sign_in(later, first, "bo")
    assert later.post(SIGN_OUT).response.status == 200
    assert not opens(client, first)
    assert opens(phone, second)


@pytest.mark.parametrize("username", ["anna", "bo"])
def test_a_second_password_leaves_no_session_behind(
    site: PrivateSite, client: CookieClient, username: str
) -> None:
    policy = site.policy()
    first, second = site.app(policy), site.app(policy)
    other_tab = client.open(second)
    sign_in(client, first)
    assert client.enter_password(other_tab, username, PASSWORD).url == second
    assert len(client.cookies[API_HOSTNAME]) == 1
    assert client.open(f"{second}.smartgw/sign-out").response.status == 200
    wait_until(lambda: not opens(client, first))


def test_signing_out_finds_the_login_of_a_parallel_tab(
    site: PrivateSite, client: CookieClient
) -> None:
    policy = site.policy()
    first, second = site.app(policy), site.app(policy)
    sign_in(client, first)
    unseen = client.cookies.pop(API_HOSTNAME)
    sign_in(client, second)
    client.cookies[API_HOSTNAME].update(unseen)
    page = client.open(f"{first}.smartgw/sign-out")
    assert b"<h1>Sign out?" in page.response.body
    client.post(page.url)
    wait_until(lambda: not opens(client, second))


def test_an_expired_form_renews_itself(site: PrivateSite, client: CookieClient) -> None:
    url = site.app(site.policy()) + "page?a=b"
    form = client.open(url)
    site.advance(HOUR)
    renewed = client.open(form.url)
    assert renewed.is_form
    assert renewed.url != form.url
    client.cookies.clear()
    assert client.enter_password(form, "anna", PASSWORD).url == url
    site.advance(DAY)
    client.cookies.clear()
    assert client.enter_password(form, "anna", PASSWORD).is_form


def test_only_a_visitor_without_a_session_gets_another_worker(
    site: PrivateSite, client: CookieClient
) -> None:
    url = site.app(site.policy(exempt=["/public"]))
    app_id = urlsplit(url).netloc.partition(".")[0]
    replacement = client.send(f"{url}sw.js", *WORKER)
    assert (replacement.status, replacement.header("cache-control")) == (200, "private, no-store")
    assert b"skipWaiting" in replacement.body
    assert b"raw_target" in client.send(f"{url}public/sw.js", *WORKER).body
    sign_in(client, url)
    assert b"raw_target" in client.send(f"{url}sw.js", *WORKER).body
    admins = {"name": "all", "plugins": [{"policy": site.policy()}]}
    site.put(f"apps/{app_id}/rules", {"routes": [admins]})
    assert client.send(f"{url}sw.js", *WORKER).status == 401


def test_a_form_without_a_session_links_to_a_sign_in(
    site: PrivateSite, client: CookieClient
) -> None:
    url = site.app(site.policy())
    form = ("Accept: text/html", "Sec-Fetch-Mode: navigate")
    forged = client.send(url, *form, "Sec-Fetch-Site: cross-site", method="POST")
    assert (forged.status, b"href" in forged.body) == (401, False)
    page = client.send(url, *form, "Sec-Fetch-Site: same-origin", method="POST")
    link = re.search(r'href="([^"]+)" target="_blank"', page.body.decode())
    assert link
    signed_in = client.enter_password(client.open(unescape(link[1])), "anna", PASSWORD)
    assert b"reload the previous one" in signed_in.response.body
    assert client.send(url, *form, "Sec-Fetch-Site: same-origin", method="POST").status == 200
    site.advance(HOUR)
    client.cookies.clear()
    assert client.open(unescape(link[1])).is_form


@pytest.mark.parametrize("target", ["//evil.example", "@evil.example", "https://evil.example"])
def test_the_workers_reload_is_no_open_redirect(
    site: PrivateSite, client: CookieClient, target: str
) -> None:
    url = site.app(site.policy())
    assert client.send(f"{url}.smartgw/open?{target}").header("location").startswith(url)
