"""Registering and deleting the apps of hosts on NATS, with several gateways and workers."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.apps.domain_keys import domain_key
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.former_hosts import MAX_LATER_GRANTS
from smartgw_hosts.protocol.identity import Identity
from tests.support.api import issuer as issuing
from tests.support.gateways.gateway import BASE_DOMAIN, Host, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.hosts.tunnel_hosts import tunneled_host
from tests.support.state.shared_state import write_records

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform(processes={"workers": 2}) as instance:
        yield instance


def refusals(platform: Platform, host: Host) -> list[str]:
    return [app["reason"] for app in platform.gateway.host_record(host.host_id)["refused_apps"]]


def test_a_tenant_can_create_its_deleted_app_again(platform: Platform) -> None:
    acme, rival = (issuing.token(tenants=[name]) for name in ("acme", "rival"))
    platform.call_ok("PUT", "apps/own", {}, acme)
    platform.cluster.enroll("own-1", ["own"])
    host = platform.cluster.host(app="own", host_id="own-1")
    platform.call_ok("DELETE", "apps/own", token=acme)
    assert platform.call("PUT", "apps/own", {}, rival).outcome == (409, "name_taken")
    platform.call_ok("PUT", "apps/own?wait=30", {}, acme)
    wait_until(lambda: platform.gateway.request(host.hostname).status == 503)

    # The platform prepares a host of its own, and a later API key must not hide that.
    platform.call_ok("DELETE", "apps/own", token=acme)
    platform.call_ok("POST", "join-tokens", {"apps": ["own"]})
    platform.call_ok("POST", "keys", {"apps": ["own"]}, acme)
    assert platform.call("PUT", "apps/own", {}, acme).outcome == (409, "name_taken")


def status_with(platform: Platform, host: Host, key: dict[str, str]) -> int:
    header = f"Authorization: Bearer {key['key']}"
    return platform.gateway.request(host.hostname, "/", "GET", header).status


def complete(platform: Platform, change: dict[str, Any]) -> None:
    path = f"rollouts/{change['rollout']['id']}"
    platform.call_ok("POST", f"{path}/start")
    wait_until(lambda: platform.call_ok("GET", path)["state"] == "complete")


@pytest.mark.parametrize("method", ["put", "apply", "rollout"])
def test_only_a_rollback_restores_a_deleted_apps_access(platform: Platform, method: str) -> None:
    app = f"reused-{method}"
    settings = {"callers": ["keys"], "tenant": "acme"}
    staging = {"rollout": {"strategy": "immediate"}} if method == "rollout" else {}

    def create_key(*apps: str, tenant: str = "acme") -> Any:
        return platform.call_ok("POST", "keys?wait=30", {"apps": apps, "tenant": tenant})

    platform.call_ok("PUT", f"apps/{app}", settings)
    platform.cluster.enroll(app, [app, "another"])
    host = platform.cluster.host(app=app, host_id=app)
    invitation = platform.call_ok("POST", "join-tokens", {"apps": [app]})["token_id"]
    old_keys = [create_key(app, "another"), *(create_key(app) for _ in range(10))]
    wildcard = create_key("reused-*")
    unrelated_path = f"keys/{create_key(app, tenant='rival')['id']}"
    unrelated = platform.call_ok("GET", unrelated_path)

    deletion = platform.call_ok("POST", "changes", {"delete": [f"apps/{app}"]})
    for name in (invitation, f"enrollment c1.{app}", min(key["id"] for key in old_keys)):
        assert name in str(deletion["warnings"])
    undo = {"generation": deletion["generation"]}
    rollback = platform.call_ok("POST", "rollbacks", undo | staging)
    if staging:
        complete(platform, rollback)
    wait_until(lambda: status_with(platform, host, old_keys[0]) == 200)

    platform.call_ok("DELETE", f"apps/{app}")
    old_keys.append(platform.call_ok("POST", f"keys/{old_keys[1]['id']}/rotate", {}))
    prepared = create_key(app)
    prepared_invitation = platform.call_ok("POST", "join-tokens", {"apps": [app]})["token_id"]
    if method == "put":
        creation = platform.call_ok("PUT", f"apps/{app}", settings)
    else:
        creation = platform.call_ok("POST", "changes", {"apps": {app: settings}, **staging})
    assert invitation in str(creation["warnings"])
    invitations = str(platform.call_ok("GET", "join-tokens"))
    assert invitation not in invitations
    assert prepared_invitation in invitations
    assert platform.call_ok("GET", f"enrollments/c1/{app}")["apps"] == ["another"]
    assert platform.call_ok("GET", unrelated_path) == unrelated
    if staging:
        complete(platform, creation)
    wait_until(lambda: status_with(platform, host, wildcard) == 503)
    platform.cluster.enroll(app, [app])
    wait_until(lambda: status_with(platform, host, prepared) == 200)
    assert {status_with(platform, host, key) for key in old_keys} <= {401, 403}

    platform.call_ok("DELETE", f"apps/{app}")
    assert platform.call("POST", "rollbacks", undo).outcome == (409, "needs_force")


def test_a_new_app_keeps_the_enrollments_that_are_meant_for_it(platform: Platform) -> None:
    path = "enrollments/c1/declared"
    platform.cluster.enroll("declared", ["declared"])
    change: dict[str, Any] = {"apps": {"declared": {}}}
    rollout = platform.call_ok("POST", "changes", change | {"rollout": "canary"})["rollout"]["id"]
    platform.call_ok("POST", f"rollouts/{rollout}/abort")
    wait_until(lambda: platform.call("POST", "changes", change).status == 200)
    enrollment = {"key": platform.call_ok("GET", path)["key"], "apps": ["declared"]}
    platform.call_ok("DELETE", "apps/declared")
    platform.call_ok("POST", "changes", change | {"enrollments": {"c1/declared": enrollment}})
    assert platform.call_ok("GET", path)["apps"] == ["declared"]


def test_a_host_that_is_enrolled_with_a_new_key_serves_the_new_app(platform: Platform) -> None:
    path = "enrollments/c1/rekeyed"
    platform.cluster.enroll("rekeyed", ["rekeyed"])
    platform.call_ok("PUT", "apps/rekeyed", {})
    platform.call_ok("DELETE", "apps/rekeyed")
    key = Identity.from_seed(bytes(32)).public_key
    platform.call_ok("PUT", path, {"key": str(key), "apps": ["rekeyed"]})
    platform.call_ok("PUT", "apps/rekeyed", {})
    assert platform.call_ok("GET", path)["apps"] == ["rekeyed"]


def test_another_tenants_keys_do_not_block_a_deleted_app(platform: Platform) -> None:
    acme, rival = (issuing.token(tenants=[name]) for name in ("acme", "crowd"))
    platform.call_ok("PUT", "apps/crowded", {}, acme)
    platform.call_ok("POST", "join-tokens", {"apps": ["crowded"]})
    platform.call_ok("DELETE", "apps/crowded", token=acme)
    for _ in range(MAX_LATER_GRANTS):
        platform.call_ok("POST", "keys", {"apps": ["crowded"]}, rival)
    platform.call_ok("PUT", "apps/crowded", {}, acme)


def test_deleting_a_tenant_revokes_its_wildcards(platform: Platform) -> None:
    platform.call_ok("PUT", "tenants/gone", {})
    platform.cluster.enroll("theirs", ["*@gone", "*@other"])
    platform.call_ok("DELETE", "tenants/gone")
    assert platform.call_ok("GET", "enrollments/c1/theirs")["apps"] == ["*@other"]


def test_hosts_register_nothing_that_the_operator_has_restricted(platform: Platform) -> None:
    for settings in ({"apps": "registered"}, {"rollouts": {"require_rollout": ["apps"]}}):
        with platform.gateway.changed_settings(settings):
            host = platform.cluster.host()
            assert refusals(platform, host) == ["not_registered"]
        wait_until(lambda at=host.hostname: platform.gateway.request(at).status == 200)  # type: ignore[misc]
    host = platform.cluster.host(app=["verify", "site.shop.example"])
    assert sorted(refusals(platform, host)) == ["name_taken", "not_registered"]


def test_an_aborted_rollout_leaves_its_new_app_unserved(platform: Platform) -> None:
    change = {"apps": {"staged": {"callers": ["keys"]}}, "rollout": "canary"}
    rollout = platform.call_ok("POST", "changes", change)["rollout"]["id"]
    platform.call_ok("POST", f"rollouts/{rollout}/abort")
    assert refusals(platform, platform.cluster.host(app="staged")) == ["app_deleted"]


def test_a_verified_domain_is_deleted_and_restored_with_its_app(platform: Platform) -> None:
    host, domain, now = platform.cluster.host(), "www.customer.example.com", time.time()
    claim = DomainClaim(domain, host.app, "a" * 32, ClaimState.ACTIVE, True, now, now)
    write_records(platform.cluster.nats.port, "smartgw", {domain_key(domain, host.app): claim})
    wait_until(lambda: platform.gateway.request(domain).status == 200)
    platform.gateway.wait_until_settled()
    change = {
        "delete": [f"apps/{host.app}", f"domains/{host.app}/{domain}"],
        "rollout": {"strategy": "immediate"},
        "force": True,
    }
    path = f"rollouts/{platform.call_ok('POST', 'changes', change)['rollout']['id']}"
    assert platform.gateway.request(domain).status == 200
    platform.call_ok("POST", f"{path}/start")
    wait_until(lambda: refusals(platform, host) == ["app_deleted"])
    assert platform.call("GET", f"apps/{host.app}/domains/{domain}").status == 404

    def rolls_back() -> bool:
        # The rollout reports the generation of its change shortly after storing it.
        body = {"generation": platform.call_ok("GET", path)["generation"]}
        return platform.call("POST", "rollbacks?wait=30", body).status == 200

    wait_until(rolls_back)
    wait_until(lambda: platform.gateway.request(domain).status == 200)


def test_a_gateway_that_starts_later_does_not_register_a_deleted_app(platform: Platform) -> None:
    host = platform.cluster.host()
    platform.call_ok("DELETE", f"apps/{host.app}?wait=30")
    other = platform.cluster.gateway(platform.settings)
    platform.cluster.wait_healthy(host)
    for gateway in (platform.gateway, other):
        assert {gateway.request(host.hostname).status for _ in range(8)} == {404}
    other.stop()


def test_a_full_change_of_deletions_leaves_no_app_to_its_host(platform: Platform) -> None:
    host = platform.cluster.host(app=[f"many-{number}" for number in range(1_000)])
    wait_until(lambda: platform.gateway.request(f"many-999.{BASE_DOMAIN}").status == 200)
    platform.call_ok("POST", "changes", {"delete": [f"apps/{app}" for app in host.apps]})
    wait_until(lambda: refusals(platform, host) == ["app_deleted"] * 1_000)


def test_only_unconfigured_apps_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "from smartgw.features.hosts import expiry\n"
        "expiry.IDLE_SECONDS = expiry.SWEEP_SECONDS = 0\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    # That import runs before the compiled modules are enabled, and the two kinds cannot be mixed.
    monkeypatch.setenv("SMARTGW_NATIVE", "off")
    with run_platform() as platform:
        host = platform.cluster.host(app=["running", "preview", "guarded", "claimed"])
        platform.call_ok("PUT", "apps/guarded/rules", {"plugins": [{"respond": {"status": 401}}]})
        platform.call_ok("PUT", "apps/claimed/domains/www.customer.example.com", {})
        host.apps = ("running",)
        host.publish()
        wait_until(lambda: platform.call("GET", "apps/preview").status == 404)
        assert not refusals(platform, platform.cluster.host(app="preview"))
        assert len(platform.call_ok("GET", "apps")["apps"]) == 4
        assert platform.gateway.log().count("expired, because") == 1


def test_a_new_app_waits_until_nats_is_back(platform: Platform) -> None:
    cluster, gateway = platform.cluster, platform.gateway
    host_id = cluster.new_host_id()
    cluster.nats.kill()
    wait_until(lambda: gateway.revision() is None)
    with tunneled_host(cluster, gateway, host_id=host_id) as host:
        assert gateway.host_record(host_id)["refused_apps"][0]["reason"] == "state_unavailable"
        assert gateway.request(host.hostname).status == 404
        cluster.nats.start()
        wait_until(lambda: gateway.request(host.hostname).status == 200)
