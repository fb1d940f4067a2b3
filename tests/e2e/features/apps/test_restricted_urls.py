"""A token for given apps gains no access to the platform's networks through its apps' URLs."""

import ssl
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from smartgw_certs.local import new_local_ca
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.gateways.gateway import BASE_DOMAIN
from tests.support.gateways.tenant_gateways import Platform, run_platform


@dataclass(frozen=True)
class Site:
    platform: Platform
    server: Upstream
    token: str

    @property
    def url(self) -> str:
        return f"https://LocalHost:{self.server.port}"

    def put(self, rules: object, token: str = "") -> None:
        self.platform.call_ok("PUT", "apps/store/rules?wait=30", rules, token)

    def reset(self) -> None:
        self.platform.call("DELETE", "apps/store/rules?force=true")

    def reaches_server(self) -> bool:
        self.server.requests.clear()
        status = self.platform.gateway.request(f"store.{BASE_DOMAIN}").status
        assert self.server.requests or status >= 500
        return bool(self.server.requests)


def upstream(url: str) -> dict[str, Any]:
    return {"routes": [{"name": "all", "to": "u"}], "upstreams": {"u": {"urls": [url]}}}


def login(url: str) -> dict[str, Any]:
    return {"routes": [{"name": "all", "plugins": [{"forward_auth": {"url": url}}]}]}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    ca = new_local_ca("private", "localhost", time.time())
    chain = tmp_path_factory.mktemp("private") / "site.pem"
    chain.write_bytes(b"".join(ca.sign(["localhost"], time.time())))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain)

    def serve(connection: Connection) -> None:
        with context.wrap_socket(connection.socket, server_side=True) as connection.socket:
            while True:
                connection.request()
                connection.reply(b"private")

    with (
        closing(Upstream(serve)) as server,
        run_platform(upstream={"tls_ca": ca.root.decode()}) as platform,
    ):
        platform.call_ok("PUT", "apps/store", {})
        fields = {"name": "deploy", "apps": ["store"], "permissions": ["read", "write"]}
        created = platform.call_ok("POST", "tokens", fields, platform.gateway.operator_token())
        yield Site(platform, server, created["token"])


@pytest.mark.parametrize("use", [upstream, login])
def test_only_the_operator_can_add_a_private_url(site: Site, use: Any) -> None:
    url = f"{site.url}/a"
    site.reset()
    for _ in range(2):
        site.put(use(url), site.token)
        assert not site.reaches_server()
    site.put(site.platform.call_ok("GET", "apps/store/rules") | {"literal_paths": True})
    assert not site.reaches_server(), "an unrelated edit is no approval"
    site.put(use(url))
    assert site.reaches_server()
    site.put(use(url) | {"literal_paths": True}, site.token)
    assert site.reaches_server(), "the token may keep the operator's URL"
    site.put(use(url.removesuffix("/a")), site.token)
    assert not site.reaches_server()


def test_a_login_service_does_not_become_an_upstream(site: Site) -> None:
    guard = {"plugins": [{"forward_auth": {"url": site.url}}]}
    site.reset()
    site.put(guard)
    site.put(guard | upstream(site.url), site.token)
    assert not site.reaches_server()


def test_a_rollback_restores_the_restriction_too(site: Site) -> None:
    site.reset()
    site.put(upstream(site.url), site.token)
    site.platform.call_ok("DELETE", "apps/store/rules", None, site.token)
    generation = site.platform.call_ok("GET", "changes")["changes"][0]["generation"]
    site.platform.call_ok("POST", "rollbacks?wait=30", {"generation": generation})
    assert site.platform.call_ok("GET", "apps/store/rules")["upstreams"]
    assert not site.reaches_server()


def test_the_token_reaches_what_its_tenant_may(site: Site) -> None:
    site.reset()
    site.put(upstream(site.url), site.token)
    site.platform.call_ok("PUT", "tenants/default?wait=30", {"networks": ["127.0.0.0/8"]})
    try:
        assert site.reaches_server()
        assert b"smartgw-tenant" in site.server.requests[0].head
    finally:
        site.platform.call_ok("PUT", "tenants/default?wait=30", {})
