"""Rollouts with untrusted parties: tenants, their remote gateways, and restricted apps."""

from collections.abc import Iterator
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.features.certificates.data.probe_nonce import PATH
from tests.support.api import issuer as issuing
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.rollout_gateways import (
    STICKY,
    RolloutDriver,
    gateway_name,
    marked_rules,
    register,
    served_markers,
    wait_for_all_reports,
)
from tests.support.gateways.tenant_gateways import Platform, run_platform

NEARLY_ALL_CALLERS = {"waves": [{"gateways": "100%", "callers": 99}]}


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        for app, tenant in (("shop", "acme"), ("hidden", "beta"), ("blog", None)):
            register(instance.gateway, app, {**STICKY, "tenant": tenant})
        instance.cluster.host(app=["shop", "hidden", "blog"])
        yield instance


def test_approval_needs_a_reviewer_and_other_tenants_see_nothing(platform: Platform) -> None:
    """Each action needs its permission, and approvals are audited."""

    def acme(name: str, *permissions: str) -> str:
        return issuing.token(sub=name, tenants=["acme"], permissions=permissions)

    change = {"apps": {"new": {}}, "rollout": {"strategy": "immediate", "approvals": 1}}
    author, reviewer = acme("ann", "write", "rollout"), acme("bob", "approve")
    assert platform.call("POST", "changes", change, acme("ann", "write")).status == 403
    path = f"rollouts/{platform.call_ok('POST', 'changes', change, author)['rollout']['id']}"
    other_tenant = issuing.token(tenants=["beta"])
    assert platform.call_ok("GET", "rollouts", token=other_tenant) == {"rollouts": []}
    for action, token, status in (
        *(("abort", other_tenant, 404), ("start", author, 409), ("approve", author, 403)),
        *(("approve", reviewer, 200), ("start", reviewer, 403), ("start", author, 200)),
    ):
        assert platform.call("POST", f"{path}/{action}", token=token).status == status, action
    wait_until(lambda: '"approvals":["bob"]' in (platform.folder / "audit.jsonl").read_text())
    assert platform.call_ok("GET", "apps/new")["tenant"] == "acme"


def test_tenant_rollouts_are_limited_and_respect_the_app_quota(platform: Platform) -> None:
    """Apps that are still rolling out count toward the quota."""

    def add(number: int) -> tuple[int, str]:
        change = {"apps": {f"small-{number}": {}}, "rollout": "canary"}
        return platform.call("POST", "changes", change, issuing.token(tenants=["small"])).outcome

    platform.call_ok("PUT", "tenants/small", {"apps": 2})
    assert [*map(add, range(3))] == [(200, ""), (200, ""), (403, "not_entitled")]
    platform.call_ok("PUT", "tenants/small", {"apps": 9})
    assert [add(2), add(3)] == [(200, ""), (409, "too_many_rollouts")]


def test_rollout_never_exposes_a_protected_app(platform: Platform) -> None:
    """An app is never exposed before its new rules apply, or by a pending deletion."""
    gateway = platform.gateway
    rollout = RolloutDriver(gateway, NEARLY_ALL_CALLERS, delete=["apps/blog", "rules/blog"])
    rollout.wait_for_state("paused", "start")
    platform.call_ok("PUT", "apps/blog?wait=30", {**STICKY, "state": "suspended"})
    assert served_markers([gateway], "blog")[0] <= {"404", "503"}
    rollout.wait_for_state("rolled_back", "abort")
    swap: dict[str, Any] = {"rules": {"blog": marked_rules("guarded")}, "rollout": "canary"}
    swap["apps"] = {"blog": {"state": "active"}}
    assert platform.call("POST", "changes", swap).outcome == (409, "would_expose_app")
    assert served_markers([gateway], "blog") == [{"503"}]


def test_secret_used_by_a_rollout_cannot_be_deleted(platform: Platform) -> None:
    """A secret is protected while rules in a rollout refer to it."""
    platform.call_ok("PUT", "secrets/pay?tenant=beta", {"value": "v"})
    rules = {"plugins": [{"headers": {"request": {"set": {"X-Key": "secret:pay"}}}}]}
    rollout = RolloutDriver(platform.gateway, "canary", rules={"hidden": rules})
    assert platform.call("DELETE", "secrets/pay?tenant=beta").outcome == (409, "in_rollout")
    rollout.wait_for_state("rolled_back", "abort")


def test_a_catalog_keeps_its_deployments(platform: Platform) -> None:
    """A rollout never leaves a catalog with a deployment whose app is gone."""
    catalog = {"llm": {}, "catalog": {"models": {"m": [{"id": "d", "app": "gpu"}]}}}
    platform.call_ok("PUT", "apps/gpu", {})
    rollout = RolloutDriver(platform.gateway, "canary", apps={"models": catalog})
    assert platform.call("DELETE", "apps/gpu").outcome == (409, "in_rollout")
    rollout.wait_for_state("rolled_back", "abort")
    rollout = RolloutDriver(platform.gateway, "canary", delete=["apps/gpu"])
    assert platform.call("PUT", "apps/others", catalog).outcome == (409, "in_rollout")
    rollout.wait_for_state("rolled_back", "abort")


def test_platform_gateway_names_are_hidden_from_tenants(
    platform: Platform, capsys: pytest.CaptureFixture[str]
) -> None:
    """The gateways are still counted, so a healthy rollout shows progress."""
    token = issuing.token(tenants=["gamma"])
    assert platform.call_ok("PUT", "apps/quiet?wait=30", {}, token)["acked"] == ["platform/1"]
    change = {"rules": {"quiet": marked_rules("new")}, "rollout": "canary"}
    rollout_id = platform.call_ok("POST", "changes", change, token)["rollout"]["id"]
    assert (
        main(["rollouts", "start", rollout_id, "--endpoint", platform.url, "--token", token]) == 0
    )
    out = capsys.readouterr().out
    assert "Not listed: 1 gateway operated by the platform." in out
    assert "no gateways remain" not in out
    assert gateway_name(platform.gateway) not in out
    platform.call_ok("POST", f"rollouts/{rollout_id}/abort", token=token)


def test_remote_gateway_joins_only_its_tenants_rollouts(platform: Platform) -> None:
    """Other tenants' rollouts neither reach nor wait for the gateway.

    The remote gateway also responds to probes.
    """
    (edge,) = platform.cluster.start(platform.remote_gateway("edge-1", "acme"))
    gateways = [edge, platform.gateway]
    wait_until(
        lambda: (
            served_markers(gateways, "shop") == [{"old"}] * 2
            and platform.row("edge-1").get("version")
        )
    )
    nonce = platform.call_ok("GET", f"probes/shop.{BASE_DOMAIN}/ticket")["nonce"]
    assert b"c1/edge-1" in edge.request(f"shop.{BASE_DOMAIN}", PATH + nonce).body
    other_tenant_rollout = RolloutDriver(
        platform.gateway, NEARLY_ALL_CALLERS, rules={"hidden": marked_rules("new")}
    )
    assert "edge-1" not in str(other_tenant_rollout.wait_for_state("paused", "start"))
    tenant_rollout = RolloutDriver(
        platform.gateway,
        {"waves": [{"gateways": ["c1/edge-1"]}]},
        rules={"shop": marked_rules("new")},
    )
    tenant_rollout.wait_for_state("paused", "start")
    assert served_markers(gateways, "shop") == [{"new"}, {"old"}]
    tenant_view = platform.call_ok(
        "GET", f"rollouts/{tenant_rollout.id}", token=issuing.token(tenants=["acme"])
    )
    assert [entry["gateway"] for entry in tenant_view["gateways"]] == ["c1/edge-1"]
    assert tenant_view["hidden_gateways"] == 1
    wait_until(lambda: tenant_rollout.fetch()["traffic"]["new"]["requests"] == 20)
    bundle = platform.bundle_of(edge).decode()
    assert (
        f"rollouts.{tenant_rollout.id}." in bundle,
        f"rollouts.{other_tenant_rollout.id}." in bundle,
    ) == (True, False)
    tenant_rollout.wait_for_state("complete", "promote")
    other_tenant_rollout.wait_for_state("complete", "promote")
    assert served_markers(gateways, "shop") == [{"new"}, {"new"}]


def test_rollout_completes_without_an_excluded_gateway() -> None:
    """A rollout completes without waiting for a killed gateway that was excluded."""
    with run_platform() as isolated_platform:
        other = isolated_platform.cluster.gateway(isolated_platform.settings)
        wait_for_all_reports([isolated_platform.gateway, other])
        strategy = {"strategy": "immediate", "max_failures": 1, "ack_timeout": 5}
        rollout = RolloutDriver(isolated_platform.gateway, strategy, apps={"late": {}})
        other.kill()
        rollout.act("start")
        wait_until(lambda: "silent" in str(rollout.fetch()["gateways"]))
        assert rollout.act("remove?gateway=c1/typo") == "not_in_rollout"
        command = ["rollouts", "exclude", rollout.id, gateway_name(other)]
        assert (
            main([*command, "--endpoint", isolated_platform.url, "--token", issuing.token()]) == 0
        )
        assert rollout.fetch()["state"] == "complete"
