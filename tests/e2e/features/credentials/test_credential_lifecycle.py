"""Revocation, last use and narrow tokens, on an installation made by `init`."""

import http.client
import json
import re
import ssl
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from infra.generate.api import openapi
from smartgw.client.client import ApiClient, ApiResponse
from smartgw.state.interface import MAX_CHANGE
from tests.support.api import issuer
from tests.support.gateways.gateway import identity_of, wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT

ADMIN = ["read", "write", "gateways", "admin"]
DOMAIN_OPERATIONS = {
    "read_domain",
    "put_domain",
    "check_domain",
    "delete_domain",
    "read_domain_target",
    "put_domain_target",
}
FILTERED_OPERATIONS = {
    "whoami",
    "list_domains",
    "list_certificates",
    "read_certificate",
    "renew_certificate",
    "replace_certificate",
}
"""Operations without an app in their path, whose handlers apply a token's limits."""
APP_OPERATIONS = {
    "list_apps",
    "list_hosts",
    "list_names",
    "list_outages",
    "read_traffic_history",
    "discover_owner",
    "read_installer",
    "list_join_tokens",
    "delete_join_token",
    "revoke_host",
    "revoke_host_by_id",
}
"""Further operations of that kind, for which the domains permission is not enough."""


@dataclass(frozen=True)
class Site:
    """Calls a machine's API, by default as the operator."""

    machine: InstalledMachine

    def call(self, method: str, path: str, body: Any = None, token: str = "") -> ApiResponse:
        api = ApiClient(replace(self.machine.api.gateway, token=token or None))
        return api.request(method, path if path.startswith("/") else f"/api/v3/{path}", body)

    def ok(self, method: str, path: str, body: Any = None, token: str = "") -> Any:
        response = self.call(method, path, body, token)
        assert response.status < 300, response.body
        return response.body

    def token(self, name: str, creator: str = "", **fields: Any) -> str:
        return str(self.ok("POST", "tokens", {"name": name, **fields}, creator)["token"])

    def tokens(self) -> dict[str, Any]:
        return {token["name"]: token for token in self.ok("GET", "tokens")["tokens"]}

    def is_valid(self, token: str) -> bool:
        return self.call("GET", "whoami", token=token).status == 200

    def is_revoked(self, key: Any) -> bool:
        return self.ok("GET", f"keys/{key['id']}")["revoked_at"] is not None

    def use_key(self, key: Any) -> None:
        """Call the key's app once, and wait until the use is recorded."""
        headers = {
            "Host": f"{key['apps'][0]}.{DOMAIN}",
            "Authorization": f"Bearer {key['key']}",
        }
        port = self.machine.ports.https
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with closing(http.client.HTTPConnection("127.0.0.1", port, WAIT_TIMEOUT)) as connection:

            def has_certificate() -> bool:
                connection.connect()
                with suppress(ssl.SSLError):
                    connection.sock = context.wrap_socket(
                        connection.sock, server_hostname=headers["Host"]
                    )
                    return True
                return False

            wait_until(has_certificate)
            connection.request("GET", "/", headers=headers)
            assert connection.getresponse().status == 503  # the app has no host
        wait_until(lambda: self.ok("GET", f"keys/{key['id']}")["last_used"])

    def roll_back(self, change: ApiResponse) -> ApiResponse:
        generation = int(change.headers["smartgw-generation"])
        return self.call("POST", "rollbacks", {"generation": generation, "force": True})


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with tempfile.TemporaryDirectory() as folder, InstalledMachine(Path(folder)) as machine:
        machine.init("--workers", "2")
        trusted = {"issuer": issuer.NAME, "audience": issuer.AUDIENCE, "roles": ["service"]}
        issuers = json.dumps([trusted | {"jwks": issuer.key_set("k1").decode()}])
        endpoint = ("--endpoint", machine.api.gateway.address)
        code, _, errors = run("config", "set", f"auth.issuer={issuers}", *endpoint)
        assert code == 0, errors
        site = Site(machine)
        for app_id in ("store", "blog"):
            site.ok("PUT", f"apps/{app_id}", {"tenant": "acme", "callers": ["keys"]})
        yield site


def test_revocation_ends_unused_descendants_and_lists_the_others(site: Site) -> None:
    parent = site.token("parent", permissions=ADMIN)
    child = site.token("child", parent, permissions=["read", "write", "gateways"], tenant="acme")
    spare = site.token("spare", parent, permissions=["read"])
    used, unused = (site.ok("POST", "keys", {"apps": ["store"]}, child) for _ in range(2))
    invite = site.ok("POST", "apps/store/join-tokens", {}, child)["token_id"]
    site.ok("PUT", "gateways/idle", {"tenants": ["acme"]}, child)
    site.use_key(used)

    preview = site.call("DELETE", "tokens/parent?dry_run=true")
    assert site.is_valid(parent)
    revocation = site.call("DELETE", "tokens/parent")
    assert invite not in json.dumps(site.ok("GET", "join-tokens"))
    assert revocation.warnings == preview.warnings
    kept = [item["message"].split(",")[0] for item in revocation.warnings[1:]]
    assert kept == ["API token child", f"API key {used['id']}"]

    site.roll_back(revocation)
    assert [site.is_valid(token) for token in (parent, child, spare)] == [False, True, False]
    assert [site.is_revoked(key) for key in (used, unused)] == [False, True]
    assert "gateway.idle" not in site.tokens()


@pytest.mark.smoke
def test_a_reused_name_inherits_nothing(site: Site) -> None:
    first = site.token("reused", tenant="acme")
    key = site.ok("POST", "keys", {"apps": ["store"]}, first)
    assert key["created_by"] == "token:reused"
    site.use_key(key)
    assert site.call("DELETE", "tokens/reused").warnings
    site.token("reused")
    assert site.tokens()["reused"]["last_used"] is None
    assert not site.call("DELETE", "tokens/reused").warnings


def test_rotating_a_key_counts_as_creating_it(site: Site) -> None:
    key = site.ok("POST", "keys", {"apps": ["store"], "tenant": "acme"})
    site.ok("POST", f"keys/{key['id']}/rotate", {}, site.token("thief"))
    site.ok("DELETE", "tokens/thief")
    assert site.is_revoked(key)


def test_a_request_in_progress_cannot_write_after_the_revocation(site: Site) -> None:
    body = b'{"apps": ["store"]}'
    headers = {
        "Authorization": f"Bearer {site.token('slow', tenant='acme')}",
        "Content-Type": "application/json",
        "Content-Length": str(len(body)),
    }
    port = site.machine.ports.internal
    with closing(http.client.HTTPConnection("127.0.0.1", port, WAIT_TIMEOUT)) as connection:
        connection.request("POST", "/api/v3/keys", headers=headers)
        wait_until(lambda: site.tokens()["slow"]["last_used"])
        site.ok("DELETE", "tokens/slow")
        connection.send(body)
        assert connection.getresponse().status == 403


def test_a_remote_gateway_is_a_token_whose_revocation_ends_its_poll(site: Site) -> None:
    token = site.ok("PUT", "gateways/edge", {"tenants": ["acme"]})["token"]
    assert not site.is_valid(token)
    with ThreadPoolExecutor() as pool:
        path = f"gateways/edge/bundle?generation={1 << 40}"
        poll = pool.submit(site.call, "GET", path, token=token)
        wait_until(lambda: site.tokens()["gateway.edge"]["last_used"])
        site.ok("DELETE", "tokens/gateway.edge")
        assert poll.result().status == 401


@pytest.mark.smoke
@pytest.mark.parametrize("suspended", [False, True])
def test_deleting_a_tenant_revokes_its_credentials(site: Site, suspended: bool) -> None:
    name = "banned" if suspended else "former"
    token = site.token(name, tenant=name)
    key = site.ok("POST", "keys", {"apps": ["*"]}, token)
    site.ok("PUT", f"gateways/{name}", {"tenants": [name, "acme"]})
    site.ok("PUT", f"tenants/{name}", {"suspended": suspended})

    deletion = site.call("DELETE", f"tenants/{name}")
    assert deletion.status == 204
    assert site.call("PUT", "apps/back", {}, token).status == 401
    if suspended:
        assert site.ok("GET", f"tenants/{name}")["suspended"]
    else:
        assert site.call("GET", f"tenants/{name}").status == 404
        assert site.roll_back(deletion).status == 200
    site.ok("PUT", f"tenants/{name}?force=true", {"suspended": False})
    assert not site.is_valid(token)
    assert site.is_revoked(key)
    assert site.ok("GET", f"gateways/{name}")["tenants"] == ["acme"]


def test_a_rollback_cannot_delete_a_tenant_that_is_suspended_or_has_credentials(
    site: Site,
) -> None:
    site.token("keeper", tenant="keeper")
    for name, suspended in (("keeper", False), ("blocked", True)):
        creation = site.call("PUT", f"tenants/{name}", {"suspended": suspended})
        assert site.roll_back(creation).status == 409


def enrollment(*apps: str, key: str = "first") -> dict[str, object]:
    return {"key": identity_of(key).public_key.text, "apps": apps}


@pytest.mark.parametrize("name", ["deleted", "suspended", "applied"])
def test_a_jwt_cannot_act_for_a_deleted_tenant(site: Site, name: str) -> None:
    own, shared = issuer.token(tenants=[name]), issuer.token(tenants=[name, "acme"])
    site.ok("PUT", f"tenants/{name}", {"suspended": name == "suspended"})
    assert site.is_valid(own)
    if name == "applied":
        site.ok("POST", "changes", {"delete": [f"tenants/{name}"]})
    else:
        site.ok("DELETE", f"tenants/{name}")
    assert not site.is_valid(own)
    assert site.ok("GET", "whoami", token=shared)["tenants"] == ["acme"]
    created = site.ok("PUT", f"tenants/{name}?force=true", {"suspended": False})
    assert created["warnings"][0]["code"] == "exposed"
    assert site.is_valid(own)


@pytest.mark.parametrize("name", ["frozen", "unrecorded"])
def test_a_reused_tenant_name_inherits_no_hosts_or_secrets(site: Site, name: str) -> None:
    if name == "frozen":
        site.ok("PUT", f"tenants/{name}", {"suspended": True})
    site.token(name, tenant=name)
    site.ok("PUT", f"secrets/inherited?tenant={name}", {"value": "hidden"})
    site.ok("POST", "join-tokens", {"apps": [f"*@{name}"]})
    site.ok("DELETE", f"tenants/{name}")
    wildcards = [token["apps"] for token in site.ok("GET", "join-tokens")["tokens"]]
    secret = site.call("DELETE", f"secrets/inherited?tenant={name}")
    assert (wildcards.count([f"*@{name}"]), secret.status) == (0, 404)


def test_two_revocations_in_one_change_both_apply(site: Site) -> None:
    site.ok("POST", "changes", {"tenants": {"seller": {}}, "apps": {"sold": {"tenant": "seller"}}})
    path = "enrollments/east/seller"
    site.ok("PUT", path, enrollment("sold", "*@seller", "kept"))
    sale = {"apps": {"sold": {"tenant": "buyer"}}, "delete": ["tenants/seller"]}
    site.ok("POST", "changes", {**sale, "force": True})
    assert site.ok("GET", path)["apps"] == ["kept"]


@pytest.mark.smoke
@pytest.mark.parametrize("how", ["deleted", "rekeyed", "expired"])
def test_a_rollback_does_not_readmit_a_revoked_host(site: Site, how: str) -> None:
    path = f"enrollments/east/{how}"
    site.ok("PUT", path, enrollment("web"))
    if how == "deleted":
        revocation = site.call("DELETE", path)
    elif how == "rekeyed":
        revocation = site.call("PUT", path, enrollment("web", key="second"))
    else:
        revocation = site.call("PATCH", path, {"expires": "2020-01-01T00:00:00Z"})
    rollback = site.roll_back(revocation)
    assert rollback.body["changed"] == []
    assert "not rolled back" in rollback.warnings[0]["message"]


def test_a_rollback_asks_before_it_gives_a_host_an_app_again(site: Site) -> None:
    path = "enrollments/east/narrowed"
    site.ok("PUT", path, enrollment("store", "web"))
    change = site.call("PUT", path, enrollment("web"))
    generation = int(change.headers["smartgw-generation"])
    assert site.call("POST", "rollbacks", {"generation": generation}).status == 409
    site.roll_back(change)
    assert site.ok("GET", path)["apps"] == ["store", "web"]


def test_a_preview_revokes_nothing_even_if_it_needs_several_batches(site: Site) -> None:
    site.ok("PUT", "tenants/large", {})
    for batch in ("a", "b"):
        names = (f"east/{batch}{number}" for number in range(MAX_CHANGE // 2))
        site.ok("POST", "changes", {"enrollments": dict.fromkeys(names, enrollment("*@large"))})
    site.ok("DELETE", "tenants/large?dry_run=true")
    assert site.call("GET", "enrollments/east/a0").status == 200
    site.ok("DELETE", "tenants/large")
    assert site.call("GET", "enrollments/east/a0").status == 404


def test_a_patch_needs_the_read_permission(site: Site) -> None:
    token = site.token("blind", permissions=["write"])
    assert site.call("PATCH", "apps/store", {}, token).status == 403


def test_an_expired_token_keeps_its_name_while_it_has_descendants(site: Site) -> None:
    site.token("childless", ttl=1)
    for ttl in (2, 8, 30):  # on a busy machine, the token can expire before its first use
        token = site.token("brief", tenant="acme", ttl=ttl)
        created = site.call("POST", "keys", {"apps": ["store"]}, token)
        if created.status != 401:
            break
    key = created.body
    wait_until(lambda: site.tokens()["brief"]["expired"])
    site.token("childless")
    assert site.call("POST", "tokens", {"name": "brief"}).status == 409
    site.ok("DELETE", "tokens/brief")
    assert site.is_revoked(key)
    site.token("brief")


def test_a_rollback_asks_before_it_trusts_an_issuer_again(site: Site) -> None:
    entry = {"issuer": "https://old.example", "jwks": issuer.key_set("k1").decode()}
    issuers = {"auth.issuer": [entry]}
    site.ok("PATCH", "settings", {"settings": {}, "add": issuers})
    removal = site.call("PATCH", "settings", {"settings": {}, "remove": issuers})
    refusal = site.call("POST", "rollbacks", {"generation": removal.body["generation"]})
    assert refusal.status == 409
    rollback = site.roll_back(removal)
    assert "https://old.example" in rollback.warnings[0]["message"]
    site.ok("POST", "rollbacks", {"generation": rollback.body["generation"]})


def test_a_rollback_asks_before_it_trusts_a_sign_in_provider_again(site: Site) -> None:
    provider = {"oidc.issuer": "https://old.example", "oidc.client_id": "smartgw"}
    site.ok("PATCH", "settings", {"settings": provider})
    removal = site.ok("PATCH", "settings", {"settings": dict.fromkeys(provider)})
    assert site.call("POST", "rollbacks", {"generation": removal["generation"]}).status == 409


def test_revocation_lists_the_hosts_that_a_token_enrolled(site: Site) -> None:
    token, body = site.token("enroller"), enrollment("web")
    created = site.ok("PUT", "enrollments/east/put", body, token)
    assert created["created_by"] == "token:enroller"
    change = {"enrollments": {"east/applied": body}}
    site.ok("POST", "changes", change, token)
    assert site.ok("PUT", "enrollments/east/put", body) == created
    assert site.ok("POST", "changes", change)["changed"] == []
    warnings = site.call("DELETE", "tokens/enroller").warnings
    records = [warning["record"] for warning in warnings]
    assert records == ["enrollments/east/applied", "enrollments/east/put"]
    assert site.ok("GET", "enrollments/east/put") == created


def test_explain_tells_only_the_owner_that_an_app_was_deleted(site: Site) -> None:
    site.ok("PUT", "apps/former", {"tenant": "acme"})
    site.ok("DELETE", "apps/former")

    def is_told(token: str = "") -> bool:
        result = site.ok("GET", f"explain?host=former.{DOMAIN}", token=token)
        return "former was deleted" in json.dumps(result)

    wait_until(is_told)
    _, output, errors = run("explain", "former", "--endpoint", site.machine.api.gateway.address)
    assert "former was deleted" in output, errors
    assert is_told(site.token("former-owner", tenant="acme"))
    assert not is_told(site.token("onlooker", tenant="onlooker"))


def allowed_operations(site: Site, token: str, app_id: str) -> set[str]:
    """Call every operation that needs a credential, and return those that are not denied."""
    allowed = set()
    paths = openapi(undocumented=True)["paths"]
    for template, methods in paths.items():
        path = re.sub(r"{\w+}", "a.example", template.replace("{app_id}", app_id))
        for method, operation in methods.items():
            if operation["security"] in ([], [{"gateway": []}]):
                continue
            # The unknown parameter stops each call right after its authorization.
            target = f"{path}?unknown=1"
            status = site.call(method.upper(), target, token=token).status
            assert status in (400, 403), template
            if status == 400:
                allowed.add(operation["operationId"])
    return allowed


def test_a_domains_token_gets_403_for_everything_else(site: Site) -> None:
    options = ("--app", "store", "--permission", "domains")
    endpoint = ("--endpoint", site.machine.api.gateway.address)
    code, output, errors = run("tokens", "create", "backend", *options, *endpoint)
    assert code == 0, errors
    token = output.strip()
    assert allowed_operations(site, token, "store") == DOMAIN_OPERATIONS | FILTERED_OPERATIONS
    assert allowed_operations(site, token, "blog") == FILTERED_OPERATIONS
    for_all_apps = site.token("all-domains", permissions=["domains"])
    assert allowed_operations(site, for_all_apps, "blog") == DOMAIN_OPERATIONS | FILTERED_OPERATIONS

    site.ok("PUT", "apps/blog/domains/blog.example.org", {})
    site.ok("PUT", "apps/store/domains/shop.example.org", {}, token)
    assert [row["app_id"] for row in site.ok("GET", "domains", token=token)["domains"]] == ["store"]
    move = site.call("PUT", "apps/store/domains/blog.example.org", {"from": "blog"}, token)
    assert move.status == 403
    site.ok("DELETE", "apps/store/domains/shop.example.org", token=token)
    for bearer in (token, for_all_apps):
        assert site.ok("GET", "certificates", token=bearer)["certificates"] == []
        for name in (f"api.{DOMAIN}", f"blog.{DOMAIN}"):
            assert site.call("GET", f"certificates/{name}", token=bearer).status == 403
            assert site.call("POST", f"certificates/{name}/renew", token=bearer).status == 403


@pytest.mark.smoke
def test_an_app_token_reaches_no_other_app(site: Site) -> None:
    token = site.token("deploy", apps=["store"])
    assert allowed_operations(site, token, "blog") == APP_OPERATIONS | FILTERED_OPERATIONS
    assert [app["app_id"] for app in site.ok("GET", "apps", token=token)["apps"]] == ["store"]
    site.ok("PUT", "apps/store", {"callers": ["keys"]}, token)
    reader = site.token("reader", apps=["store"], permissions=["read"])
    assert site.call("PUT", "apps/store", {}, reader).status == 403

    site.ok("PUT", "secrets/stripe?tenant=acme", {"value": "hidden"})
    for rules in (
        {"routes": [{"name": "all", "to": "u"}], "upstreams": {"u": {"app": "blog"}}},
        {"plugins": [{"headers": {"request": {"set": {"X-Key": "secret:stripe"}}}}]},
    ):
        assert "not limited to apps" in site.call("PUT", "apps/store/rules", rules, token).error
        site.ok("PUT", "apps/store/rules", rules)
        site.ok("DELETE", "apps/store/rules", token=token)


def test_a_token_loses_a_deleted_or_transferred_app_for_good(site: Site) -> None:
    for app_id in ("one", "two"):
        site.ok("PUT", f"apps/{app_id}", {})
    token = site.token("both", apps=["one", "two"])
    assert site.roll_back(site.call("DELETE", "apps/one")).status == 200
    assert site.call("GET", "apps/one", token=token).status == 403
    site.ok("GET", "apps/two", token=token)
    assert site.roll_back(site.call("PUT", "apps/two?force=true", {"tenant": "beta"})).status == 200
    assert not site.is_valid(token)


@pytest.mark.slow
def test_many_credentials_cannot_prevent_a_revocation(site: Site) -> None:
    token = site.token("flood")
    created = 1_010
    for _ in range(created):
        wait_until(
            lambda: site.call("POST", "keys", {"apps": ["flood"]}, token).status == 201, timeout=90
        )
    site.ok("DELETE", "tokens/flood")
    keys = site.machine.api.list_all("/api/v3/keys", "keys", {"match": "flood"})["keys"]
    assert sum(key["revoked_at"] is not None for key in keys) == created
    assert not site.is_valid(token)
