"""Named policies on real gateways."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.features.apps.holders import SITE_PREFIX
from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.api import issuer as issuing
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.gateways.rollout_gateways import RolloutDriver, marked_rules, served_markers
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import free_port

PRIVATE_PORT = free_port()
OFFICE = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
LOCAL = {"plugins": [{"ip_filter": {"allow": ["127.0.0.0/8"]}}]}
WITH_SECRET = {"plugins": [{"headers": {"request": {"set": {"X-Key": "secret:key"}}}}]}


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    oidc = {"issuer": "https://id.example", "client_id": "gateway"}
    with run_platform(listen={"private": [f"127.0.0.1:{PRIVATE_PORT}"]}, oidc=oidc) as instance:
        instance.cluster.host(
            app=["wiki", "blog", "back", "shop", "moved", "keyed", "held", "twice"]
        )
        yield instance


def put(platform: Platform, path: str, body: object, token: str = "") -> str:
    """Write a record, and return the warnings as text."""
    return str(platform.call_ok("PUT", path, body, token).get("warnings", ""))


def expect(gateway: Gateway, app: str, status: int, path: str = "/") -> None:
    wait_until(lambda: gateway.request(f"{app}.{BASE_DOMAIN}", path).status == status)


def expect_reason(platform: Platform, app: str, reason: str, *, present: bool = True) -> None:
    def status() -> Any:
        return platform.call_ok("GET", f"apps/{app}")["status"]

    wait_until(lambda: (status()["reason"] == reason) == present)


def test_a_write_cannot_name_a_missing_policy(platform: Platform) -> None:
    """A typing mistake does not take a working app down."""
    expect(platform.gateway, "blog", 200)
    rules = {"routes": [{"name": "all", "plugins": [{"policy": "typo"}]}]}
    for method, path, body in (
        ("PUT", "apps/blog", {"policy": "typo"}),
        ("PUT", "apps/blog/rules", rules),
        ("POST", "changes", {"rules": {"blog": rules}}),
        ("POST", "changes", {"rules": {"blog": rules}, "rollout": "canary"}),
    ):
        response = platform.call(method, path, body)
        assert response.outcome == (409, "unknown_policy")
        assert "app blog: policy typo does not exist" in str(response.body)
    expect(platform.gateway, "blog", 200)


def test_a_missing_policy_closes_a_kubernetes_site(platform: Platform) -> None:
    """Rejecting the controller's rules would leave the old ones unguarded."""
    site = f"{SITE_PREFIX}late"
    put(platform, f"apps/{site}", {"label": "late", "plain_http": True})
    rules = {"plugins": [{"policy": "late"}, {"respond": {"status": 200}}]}
    assert "policy late does not exist" in put(platform, f"apps/{site}/rules?wait=30", rules)
    expect(platform.gateway, "late", 503)
    expect_reason(platform, site, "policy_missing")
    put(platform, "policies/late", LOCAL)
    expect(platform.gateway, "late", 200)
    expect_reason(platform, site, "policy_missing", present=False)


def test_an_app_follows_its_policy(platform: Platform) -> None:
    """Changes and rollbacks of a policy reach the app."""
    gateway = platform.gateway
    put(platform, "policies/staff", OFFICE)
    put(platform, "apps/wiki", {"policy": "staff"})
    expect(gateway, "wiki", 403)
    put(platform, "apps/wiki/rules?wait=30", {"routes": [{"name": "all"}]})
    expect(gateway, "wiki", 403)
    with Downstream(("127.0.0.1", PRIVATE_PORT)) as client:
        client.send(f"GET / HTTP/1.1\r\nHost: wiki.{BASE_DOMAIN}\r\n\r\n".encode())
        assert client.read_response("GET").status == 403

    change = platform.call_ok("POST", "changes", {"policies": {"staff": LOCAL}})
    assert "policy staff (used by wiki) may admit more" in str(change["warnings"])
    expect(gateway, "wiki", 200)
    platform.call_ok("POST", "rollbacks", {"generation": change["generation"]})
    expect(gateway, "wiki", 403)

    assert platform.call("DELETE", "policies/staff").outcome == (409, "in_use")
    assert "app wiki loses the guard ip_filter" in put(
        platform, "apps/wiki?force=true", {"policy": None}
    )
    platform.call_ok("DELETE", "policies/staff")
    assert "192.0.2.0" not in (platform.folder / "audit.jsonl").read_text()


def test_a_change_to_an_app_and_its_rules_warns_once(platform: Platform) -> None:
    """Both records report the lost guard, but it is one loss."""
    put(platform, "policies/once", OFFICE)
    put(platform, "apps/once", {"policy": "once"})
    change = {"apps": {"once": {}}, "rules": {"once": {"routes": [{"name": "all"}]}}, "force": True}
    warnings = str(platform.call_ok("POST", "changes", change)["warnings"])
    assert warnings.count("app once loses the guard ip_filter") == 1


def test_a_route_uses_a_policy_from_a_file(
    platform: Platform, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The policy guards only its route, under every spelling of the path."""

    def run(*words: str) -> int:
        return main(["policies", *words, "--endpoint", platform.url, "--token", issuing.token()])

    file = tmp_path / "admins.toml"
    file.write_text('[[plugins]]\nip_filter = { allow = ["192.0.2.0/24"] }\n')
    assert run("create", "admins", "-f", str(file)) == 0
    admin = {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [{"policy": "admins"}]}
    put(platform, "apps/blog/rules", {"routes": [admin, {"name": "rest"}]})
    expect(platform.gateway, "blog", 403, "/admin")
    expect(platform.gateway, "blog", 200)
    assert platform.gateway.request(f"blog.{BASE_DOMAIN}", "/x/../admin").status in (400, 403)
    assert (run("list"), run("show", "admins"), run("delete", "admins")) == (0, 0, 1)
    output = capsys.readouterr()
    assert "app blog" in output.out
    assert "policy admins is needed by app blog" in output.err
    put(platform, "policies/admins", LOCAL)
    expect(platform.gateway, "blog", 200, "/admin")


def test_an_app_and_its_route_can_name_the_same_policy(platform: Platform) -> None:
    put(platform, "policies/twice", LOCAL)
    put(platform, "apps/twice", {"policy": "twice"})
    admin = {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [{"policy": "twice"}]}
    put(platform, "apps/twice/rules?wait=30", {"routes": [admin, {"name": "rest"}]})
    for policy, status in ((LOCAL, 200), (OFFICE, 403)):
        put(platform, "policies/twice", policy)
        for path in ("/", "/admin"):
            expect(platform.gateway, "twice", status, path)


def test_a_change_that_gateways_could_not_load_is_not_stored(platform: Platform) -> None:
    """Each record is valid, but a password's secret must be a hash."""

    def login(secret: str) -> dict[str, object]:
        return {"plugins": [{"basic_auth": {"users": {"anna": f"secret:{secret}"}}}]}

    put(platform, "secrets/plain", {"value": "not-a-hash"})
    put(platform, "secrets/hashed", {"value": hash_password(b"correct horse", bytes(16))})
    put(platform, "policies/login", login("hashed"))
    put(platform, "apps/login", {"policy": "login"})
    records = ("secrets/hashed", "policies/login", "apps/login/rules")
    stored = [platform.call("GET", path).body for path in records]
    for method, path, body in (
        ("PUT", "secrets/hashed", {"value": "not-a-hash"}),
        ("PUT", "policies/login", login("plain")),
        ("PUT", "apps/login/rules", login("plain")),
        ("POST", "changes", {"policies": {"login": login("plain")}}),
        ("POST", "changes", {"rules": {"login": login("plain")}, "rollout": "canary"}),
    ):
        response = platform.call(method, path, body)
        assert response.outcome == (409, "unusable_rules"), path
        assert "/basic_auth/users/anna" in str(response.body)
        assert "not-a-hash" not in str(response.body)
    assert [platform.call("GET", path).body for path in records] == stored
    expect(platform.gateway, "login", 401)


@pytest.mark.parametrize(("app", "policy"), [("open-models", None), ("staff-models", "callers")])
def test_the_warning_about_a_catalog_agrees_with_its_policy(
    platform: Platform, app: str, policy: str | None
) -> None:
    put(platform, "policies/callers", {"plugins": [{"require_caller": {"any": True}}]})
    catalog = {"models": {"small": [{"id": "gpu", "app": f"{app}-gpu"}]}}
    fields = {"policy": policy, "catalog": catalog, "callers": ["anyone"]}
    body = platform.call_ok("PUT", f"apps/{app}?wait=30", fields)
    assert ("anyone can call" in str(body.get("warnings"))) == (policy is None)
    assert body["access"]["level"] == ("private" if policy else "public")
    expect(platform.gateway, app, 401 if policy else 200, "/v1/models")


def test_options_change_only_what_they_name(
    platform: Platform, capsys: pytest.CaptureFixture[str]
) -> None:
    put(platform, "policies/people", OFFICE)
    command = ["policies", "set", "people", "--endpoint", platform.url, "--token", issuing.token()]
    assert main([*command, "--allow-domain", "example.com", "--exempt", "/hooks"]) == 0
    assert main([*command, "--allow-email", "ana@example.com", "--wait"]) == 0
    assert main([*command, "--allow-email", "Bo@example.com", "ana@example.com"]) == 0
    assert main([*command, "--exempt", "/other"]) == 0
    capsys.readouterr()
    assert main([*command, "--remove-email", "BO@example.com"]) == 0
    assert "sign in: everyone at example.com, ana@example.com\n" in capsys.readouterr().out
    assert main([*command, "--remove-email", "typo@example.com"]) == 1
    assert main([*command, "--remove-domain", "example.com"]) == 0
    assert main([*command, "--remove-email", "ana@example.com"]) == 1
    sign_in = {"sign_in": {"emails": ["ana@example.com"], "exempt": ["/hooks", "/other"]}}
    assert platform.call_ok("GET", "policies/people")["plugins"] == [*OFFICE["plugins"], sign_in]


@pytest.mark.parametrize("exempt", [{}, {"exempt": ["/hooks"]}])
def test_a_new_key_does_not_call_a_private_app_public(
    platform: Platform, exempt: dict[str, list[str]]
) -> None:
    put(platform, "policies/team", {"plugins": [{"sign_in": {"groups": ["team"], **exempt}}]})
    put(platform, "apps/scripted", {"policy": "team"})
    (warning,) = platform.call_ok("POST", "keys", {"apps": ["scripted"]})["warnings"]
    assert "anyone" not in warning["message"]
    assert "smartgw policies set team --allow-key-group" in warning["message"]


def test_invalid_policies_are_rejected(platform: Platform) -> None:
    """Policies do not nest, are never empty, and cannot outgrow the limits of rules."""
    nested = {"plugins": [{"policy": "other"}]}
    for path, body in (("policies/bad", nested), ("plugins", nested), ("policies/bad", {})):
        assert platform.call("PUT", path, body).status == 400
    change = {
        "policies": {"long": OFFICE},
        "apps": {"long": {"policy": "long"}},
        "rules": {"long": LOCAL},
    }
    platform.call_ok("POST", "changes", change)
    longest = {"plugins": OFFICE["plugins"] * 50}
    assert platform.call("PUT", "policies/long", longest).outcome == (409, "unusable_policy")


def test_another_app_cannot_skip_the_policy(platform: Platform) -> None:
    """An app can be an upstream only for apps with the same policy."""
    rules = {"upstreams": {"back": {"app": "back"}}, "routes": [{"name": "all", "to": "back"}]}
    change = {"policies": {"inner": LOCAL}, "apps": {"front": {}}, "rules": {"front": rules}}
    platform.call_ok("POST", "changes", change)
    expect(platform.gateway, "front", 200)
    put(platform, "apps/back?wait=30", {"policy": "inner"})
    wait_until(lambda: platform.gateway.request(f"front.{BASE_DOMAIN}").status >= 500)
    expect_reason(platform, "front", "policy_bypassed")
    put(platform, "apps/front", {"policy": "inner"})
    expect(platform.gateway, "front", 200)


def test_policies_belong_to_one_tenant(platform: Platform) -> None:
    """A policy neither follows an app nor outlives its tenant."""
    owner, rival = issuing.token(tenants=["one"]), issuing.token(tenants=["two"])
    put(platform, "policies/own", LOCAL, owner)
    change = platform.call_ok("POST", "changes", {"policies": {"own": OFFICE}}, owner)
    undo = {"generation": change["generation"]}
    assert platform.call_ok("GET", "policies", token=rival)["policies"] == []
    for method, path, body in (
        ("GET", "policies/own?tenant=one", None),
        ("PUT", "policies/own?tenant=one", LOCAL),
        ("POST", "changes", {"delete": ["policies/one/own"]}),
        ("POST", "rollbacks", undo),
    ):
        assert platform.call(method, path, body, rival).status == 404
    put(platform, "apps/moved?force=true", {"tenant": "one", "policy": "own"})
    expect(platform.gateway, "moved", 403)
    platform.call_ok("POST", "rollbacks", undo, owner)
    moved = {"tenant": "two", "policy": "own"}
    assert platform.call("PUT", "apps/moved", moved).outcome == (409, "unknown_policy")
    put(platform, "policies/own", OFFICE, rival)
    expect(platform.gateway, "moved", 200)
    put(platform, "apps/moved?force=true", moved)
    expect(platform.gateway, "moved", 403)
    platform.call_ok("DELETE", "tenants/one?force=true")
    assert platform.call("GET", "policies/own?tenant=one").status == 404


def test_a_policy_has_the_entitlements_of_rules(platform: Platform) -> None:
    """A policy gives a tenant nothing that its rules could not have."""
    token = issuing.token(tenants=["small"])

    def write(path: str, *plugins: object) -> str:
        return platform.call("PUT", path, {"plugins": plugins}, token).outcome[1]

    assert write("policies/p", {"python": {"file": "a.py"}}) == "not_entitled"
    assert write("policies/p", {"forward_auth": {"url": "http://10.0.0.1/"}}) == "not_allowed"
    assert write("policies/p", *WITH_SECRET["plugins"]) == "unknown_secret"
    quotas = {"policies": 1, "limit_entries": 2}
    put(platform, "tenants/small", {"plugins": ["rate_limit"], "quotas": quotas})
    assert write("policies/p", *OFFICE["plugins"]) == "not_entitled"
    limits = [{"rate_limit": {"requests": count, "window": 60}} for count in (1, 2)]
    assert (write("policies/p", limits[0]), write("policies/q", limits[0])) == ("", "not_entitled")

    put(platform, "apps/small-1", {"policy": "p"}, token)
    put(platform, "apps/small-2", {}, token)
    assert write("apps/small-2/rules", {"policy": "p"}) == ""
    assert platform.call("PUT", "apps/small-3", {"policy": "p"}, token).status == 403
    assert write("policies/p", *limits) == "not_entitled"
    platform.call_ok("DELETE", "apps/small-1", token=token)
    assert write("policies/p", *limits) == ""


def test_secrets_of_a_policy(platform: Platform) -> None:
    """They stay current, cannot be deleted, and are out of reach of an app's token."""
    put(platform, "secrets/key", {"value": "first-value"})
    put(platform, "policies/keyed", WITH_SECRET)
    assert platform.call("DELETE", "secrets/key").outcome == (409, "in_use")
    fields = {"name": "deploy", "permissions": ["read", "write"], "apps": ["keyed"]}
    token = json.loads(platform.gateway.internal("/api/v3/tokens", "POST", fields)[1])["token"]
    assert platform.call("PUT", "policies/keyed", LOCAL, token).status == 403
    assert platform.call("PUT", "apps/keyed", {"policy": "keyed"}, token).status == 403
    put(platform, "apps/keyed", {"policy": "keyed"})
    assert platform.call("PUT", "apps/keyed/rules", WITH_SECRET, token).status == 403

    def echo() -> bytes:
        return platform.gateway.request(f"keyed.{BASE_DOMAIN}", "/echo").body

    wait_until(lambda: b"first-value" in echo())
    put(platform, "secrets/key", {"value": "second-value"})
    wait_until(lambda: b"second-value" in echo())


def test_a_policy_is_rolled_out_to_a_remote_gateway(platform: Platform) -> None:
    """A rollout of a policy stages the apps that use it."""
    put(platform, "policies/mark?tenant=acme", marked_rules("old"))
    put(platform, "policies/mark?tenant=beta", OFFICE)
    put(platform, "apps/shop?force=true", {"tenant": "acme", "policy": "mark"})
    (edge,) = platform.cluster.start(platform.remote_gateway("edge-1", "acme"))
    gateways = [edge, platform.gateway]
    wait_until(lambda: platform.row("edge-1").get("version"))
    wait_until(lambda: served_markers(gateways, "shop") == [{"old"}, {"old"}])
    assert b"policies.beta" not in platform.bundle_of(edge)
    waves = {"waves": [{"gateways": ["c1/edge-1"]}]}
    rollout = RolloutDriver(
        platform.gateway,
        waves,
        policies={"acme/mark": marked_rules("new"), "acme/fresh": OFFICE},
        apps={"fresh": {"tenant": "acme", "policy": "fresh"}},
    )
    rollout.wait_for_state("paused", "start")
    wait_until(lambda: served_markers(gateways, "shop") == [{"new"}, {"old"}])
    assert platform.call("PUT", "policies/mark?tenant=acme", LOCAL).outcome == (409, "in_rollout")
    overlapping = {"rules": {"shop": LOCAL}, "rollout": "canary"}
    assert platform.call("POST", "changes", overlapping).outcome == (409, "in_rollout")
    rollout.wait_for_state("complete", "promote")
    wait_until(lambda: served_markers(gateways, "shop") == [{"new"}, {"new"}])
    expect(edge, "fresh", 403)


def test_a_policy_that_the_gateway_rejects_closes_the_app(platform: Platform) -> None:
    """Holding back the change does not leave the app public."""
    expect(platform.gateway, "held", 200)
    put(platform, "policies/script", {"plugins": [{"python": {"file": "absent.py"}}]})
    put(platform, "apps/held", {"policy": "script"})
    expect(platform.gateway, "held", 503)
    expect_reason(platform, "held", "policy_rejected")
    put(platform, "policies/script?force=true", OFFICE)
    expect(platform.gateway, "held", 403)
    expect_reason(platform, "held", "policy_rejected", present=False)
