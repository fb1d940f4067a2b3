"""The public dashboard and single sign-on, against a real gateway."""

import base64
import gzip
import http.client
import json
import re
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote_plus

import pytest

from tests.support.api.issuer import key_set
from tests.support.clients.tls import client_context, https_settings, write_certificate
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import Platform, PlatformResponse, run_platform
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.services.oidc import CLIENT_SECRET, VERIFIER, ScriptedProvider, oidc_settings

pytestmark = pytest.mark.smoke

HOSTNAME = "api.test"
GRANTS: list[dict[str, Any]] = [
    {"claim": "groups", "value": "ops", "tenant": "*", "permissions": ["read", "write"]},
    {"claim": "groups", "value": "acme", "tenant": "acme", "permissions": ["read", "write"]},
    {"claim": "email", "value": "audit@example.com"},
    {"claim": "groups", "value": "gone", "tenant": "gone"},
]


@dataclass(frozen=True)
class Site:
    """A gateway whose own hostname serves the dashboard, and its identity provider."""

    platform: Platform
    port: int
    provider: ScriptedProvider

    def call(
        self, method: str, path: str, body: object = None, token: str = "", **headers: str
    ) -> PlatformResponse:
        """Send a request over HTTPS. A relative path is under /api/v3."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers["Content-Type"] = "application/json"
        if token:
            headers["Authorization"] = f"Bearer {token}"
        with closing(http.client.HTTPConnection(HOSTNAME, self.port)) as connection:
            plain = socket.create_connection(("127.0.0.1", self.port), WAIT_TIMEOUT)
            connection.sock = client_context().wrap_socket(plain, server_hostname=HOSTNAME)
            target = path if path.startswith("/") else f"/api/v3/{path}"
            connection.request(method, target, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            content = response.read()
        is_json = response.headers.get_content_type() == "application/json"
        return PlatformResponse(
            response.status,
            json.loads(content) if is_json else content,
            {name.lower(): value for name, value in response.getheaders()},
        )

    def redeem(self, origin: str = "", **changes: str) -> PlatformResponse:
        own = f"https://{HOSTNAME}:{self.port}"
        body = {"code": "abc", "code_verifier": VERIFIER, "redirect_uri": f"{own}/", **changes}
        return self.call("POST", "sign-in/oidc", body, Origin=origin or own)

    def sign_in(self, **claims: Any) -> str:
        self.provider.approve(**claims)
        response = self.redeem()
        assert response.status == 201, response.body
        return str(response.body["token"])


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("sessions")
    port, https = https_settings(folder, files=[write_certificate(folder, "api", [HOSTNAME])])
    with ScriptedProvider() as provider:
        settings: dict[str, Any] = {
            "hostnames": [HOSTNAME],
            "dashboard": {"public": True},
            **oidc_settings(provider.issuer, GRANTS),
            **https,
        }
        with run_platform(**settings) as platform:
            yield Site(platform, port, provider)


def test_the_files_are_served_over_https_only(site: Site) -> None:
    page = site.call("GET", "/")
    assert page.status == 200
    assert "default-src 'none'" in page.headers["content-security-policy"]
    assert "set-cookie" not in page.headers
    assert site.call("GET", "/", If_None_Match=page.headers["etag"]).status == 304
    assert gzip.decompress(site.call("GET", "/", Accept_Encoding="gzip").body) == page.body
    for path in ("/", "/dashboard/icon.svg", "/api/v3/sign-in/oidc"):
        plain = site.platform.gateway.request(HOSTNAME, path, "GET", "X-Forwarded-Proto: https")
        assert plain.status == 403


def test_reloading_the_page_does_not_use_up_the_rate_limit(site: Site) -> None:
    urls = re.findall(r'(?:href|src)="([^"]+)"', site.call("GET", "/").body.decode())
    assert len(urls) > 3
    for url in urls:
        response = site.call("GET", f"/{url}")
        assert response.status == 200
        assert "immutable" in response.headers["cache-control"]
    for path in ("/", "/dashboard/v-0123/main.js"):
        assert site.call("GET", path).headers["cache-control"] == "no-cache"


def test_links_and_the_operators_token_stay_internal(site: Site) -> None:
    operator = site.platform.gateway.operator_token()
    code = site.platform.call_ok("POST", "/dashboard/write", token=operator)["code"]
    assert site.call("POST", "/dashboard/token", token=code).status == 405
    link_token = site.platform.call_ok("POST", "/dashboard/token", token=code)["token"]
    assert site.platform.call_ok("GET", "whoami", token=link_token)["subject"] == "operator"
    for token in (operator, link_token):
        assert site.call("GET", "whoami", token=token).status == 401
    methods = site.platform.call_ok("GET", "sign-in")
    assert methods == {"public": True, "links": True, "provider": None}


def test_another_claim_can_name_the_user(site: Site) -> None:
    with site.platform.gateway.changed_settings({"oidc": {"username_claim": "nickname"}}):
        token = site.sign_in(
            groups=["ops"],
            email="ann@example.com",
            email_verified=True,
            userinfo={"nickname": "annie"},
        )
        assert site.call("GET", "whoami", token=token).body["subject"] == "user:annie"
        assert site.call("DELETE", "sessions/current", token=token).status == 204


def test_a_session_has_its_grants_permissions_until_sign_out(site: Site) -> None:
    platform = site.platform
    platform.call_ok("PUT", "apps/theirs", {"tenant": "beta"})
    token = site.sign_in(groups=["acme"], email="ann@example.com", email_verified=True)
    authorization, form = site.provider.posts[-1]
    assert base64.b64decode(authorization[6:]).decode() == f"smartgw:{quote_plus(CLIENT_SECRET)}"
    assert (form["code"], form["code_verifier"]) == ("abc", VERIFIER)

    assert site.call("PUT", "apps/ours", {}, token).body["tenant"] == "acme"
    assert site.call("GET", "apps/theirs", token=token).status == 404
    changes = platform.call_ok("GET", "changes")["changes"]
    assert "user:ann@example.com" in [change["author"] for change in changes]
    assert "session" not in json.dumps(changes)

    assert site.call("DELETE", "sessions/current", token=token).status == 204
    assert site.call("GET", "apps", token=token).status == 401
    audit_log = platform.folder / "audit.jsonl"
    wait_until(lambda: "session.end" in audit_log.read_text())
    assert "session.create" in audit_log.read_text()
    for secret in (token, CLIENT_SECRET):
        assert secret not in audit_log.read_text() + platform.gateway.log()


def test_nobody_signs_in_for_a_deleted_tenant(site: Site) -> None:
    site.sign_in(groups=["gone"])
    site.platform.call_ok("DELETE", "tenants/gone")
    site.provider.approve(groups=["gone"])
    assert site.redeem().status == 403


def test_a_session_cannot_create_a_credential_that_outlives_it(site: Site) -> None:
    token = site.sign_in(groups=["ops"])
    assert site.call("GET", "status", token=token).status == 200
    assert site.call("POST", "tokens", {"name": "mine"}, token).status == 403
    assert site.call("GET", "tokens", token=token).status == 403
    assert site.platform.call("POST", "/dashboard/write", token=token).status == 403


def test_a_person_without_a_grant_gets_no_session(site: Site) -> None:
    email = {"email": "audit@example.com"}
    for claims in (
        {"groups": ["guests"]},
        email,
        # Neither response vouches for an address in the other.
        {**email, "userinfo": {"email": "eve@example.com", "email_verified": True}},
        {"email": "eve@example.com", "email_verified": True, "userinfo": email},
    ):
        site.provider.approve(**claims)
        assert site.redeem().outcome == (403, "not_granted")
    token = site.sign_in(userinfo={**email, "email_verified": True})
    assert site.call("GET", "apps", token=token).status == 200
    assert site.call("PUT", "apps/new", {}, token).status == 403


@pytest.mark.parametrize("flag", [{}, {"email_verified": False}, {"email_verified": "false"}])
def test_an_unverified_address_in_userinfo_matches_no_grant(
    site: Site, flag: dict[str, object]
) -> None:
    site.provider.approve(userinfo={"email": "audit@example.com", **flag})
    assert site.redeem().outcome == (403, "not_granted")


def test_a_code_works_only_for_the_tab_that_requested_it(site: Site) -> None:
    site.provider.approve(groups=["ops"])
    assert site.redeem(code_verifier="x" * 43).outcome == (403, "invalid_sign_in")
    requests = len(site.provider.posts)
    assert site.redeem(origin="https://app.api.test").outcome == (403, "origin_not_allowed")
    for uri in ("https://evil.test/", f"http://{HOSTNAME}/", f"https://{HOSTNAME}@evil.test/"):
        assert site.redeem(redirect_uri=uri).outcome == (400, "bad_body")
    assert len(site.provider.posts) == requests
    site.provider.approve(userinfo={"sub": "bob", "groups": ["ops"]})
    assert site.redeem().outcome == (403, "invalid_sign_in")


def test_provider_errors_are_explained_in_the_log(site: Site) -> None:
    site.provider.answers["/token"] = 400, {"error": "invalid_grant"}
    assert site.redeem().outcome == (403, "invalid_sign_in")
    site.provider.answers["/token"] = 401, {"error": "invalid_client"}
    assert site.redeem().outcome == (502, "provider_unavailable")
    wait_until(lambda: "(invalid_client); check oidc.client_id" in site.platform.gateway.log())


def test_the_provider_can_rotate_its_key(site: Site) -> None:
    site.provider.answers["/keys"] = 200, json.loads(key_set("k1", "k2"))
    site.sign_in(groups=["ops"], kid="k2")


def test_an_operator_signs_a_person_out(site: Site) -> None:
    tokens = [site.sign_in(sub=person, groups=["ops"]) for person in ("carol", "carol", "dave")]
    earlier = site.sign_in(sub="carol", groups=["ops"])
    key = site.call("POST", "keys", {"apps": ["*"]}, earlier).body
    site.call("DELETE", "sessions/current", token=earlier)
    assert not site.platform.call_ok("GET", f"keys/{key['id']}")["revoked_at"]
    endpoint = ("--endpoint", site.platform.url)
    assert run("tokens", *endpoint)[1].count("carol") == 2
    assert run("tokens", "revoke", "user:carol", *endpoint)[0] == 0
    assert [site.call("GET", "apps", token=token).status for token in tokens] == [401, 401, 200]
    assert site.platform.call_ok("GET", f"keys/{key['id']}")["revoked_at"]


def test_changing_a_grant_ends_its_sessions(site: Site) -> None:
    operator, tenant = site.sign_in(groups=["ops"]), site.sign_in(groups=["acme"])
    site.provider.metadata["token_endpoint_auth_methods_supported"] = ["client_secret_post"]
    grants = [{**GRANTS[0], "value": "sre"}, *GRANTS[1:]]
    with site.platform.gateway.changed_settings({"oidc": {"grants": grants}}):
        assert site.call("GET", "apps", token=operator).status == 401
        assert site.call("GET", "apps", token=tenant).status == 200
        # A change also repeats the discovery.
        site.sign_in(groups=["sre"])
        assert site.provider.posts[-1][1]["client_secret"] == CLIENT_SECRET
    del site.provider.metadata["token_endpoint_auth_methods_supported"]
    # Restoring the grant does not bring its sessions back.
    assert site.call("GET", "apps", token=operator).status == 401
    assert site.call("GET", "apps", token=tenant).status == 200


@pytest.mark.extended
def test_sessions_work_on_every_gateway_and_survive_a_restart(site: Site) -> None:
    platform = site.platform
    settings = {**platform.settings, "listen": {}, "certs": {}}
    settings["proxy"] = {"trusted_proxies": ["127.0.0.1/32"]}
    other = platform.cluster.gateway(settings)
    try:
        wait_until(lambda: len(platform.call_ok("GET", "gateways")["gateways"]) == 2)
        assert other.request(HOSTNAME, "/", "GET", "X-Forwarded-Proto: https").status == 200
        token = site.sign_in(groups=["acme"])

        def status() -> int:
            header = f"Authorization: Bearer {token}"
            return other.request(HOSTNAME, "/api/v3/apps", "GET", header).status

        assert status() == 200
        other.kill()
        other.start()
        wait_until(lambda: status() == 200)
        site.call("DELETE", "sessions/current", token=token)
        wait_until(lambda: status() == 401)
    finally:
        other.stop()


@pytest.mark.extended
def test_a_sign_out_during_an_outage_survives_a_restart(tmp_path: Path) -> None:
    port, https = https_settings(tmp_path, files=[write_certificate(tmp_path, "api", [HOSTNAME])])
    with ScriptedProvider() as provider:
        settings = {"hostnames": [HOSTNAME], **oidc_settings(provider.issuer, GRANTS), **https}
        with run_platform(dashboard={"public": True}, **settings) as platform:
            gateway, nats = platform.gateway, platform.cluster.nats
            code = platform.call_ok("POST", "/dashboard/write", token=gateway.operator_token())
            link = platform.call_ok("POST", "/dashboard/token", token=code["code"])["token"]
            site = Site(platform, port, provider)
            tokens = link, site.sign_in(groups=["ops"])
            kept = site.sign_in(groups=["ops"])

            def restart() -> list[int]:
                gateway.terminate()
                gateway.start()
                wait_until(lambda: platform.call("GET", "whoami", token=kept).status == 200)
                return [platform.call("GET", "whoami", token=each).status for each in tokens]

            nats.kill()
            for token in tokens:
                assert platform.call("DELETE", "sessions/current", token=token).status == 503
                assert platform.call("GET", "whoami", token=token).status == 401
            gateway.terminate()
            nats.start()
            assert restart() == [401, 401]
            (file,) = gateway.folder.rglob("sign-outs.json")
            wait_until(lambda: file.read_text() == "[]")
            assert restart() == [401, 401], "the shared state has them"
