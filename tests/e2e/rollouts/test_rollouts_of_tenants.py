"""Rollouts with untrusted parties: tenants, their remote gateways, and restricted apps."""

from collections.abc import Iterator
from typing import Any

import pytest

from smartgw.commands.main import main
from smartgw.features.probes.data.nonce import PATH
from tests.support.api import issuer as issuing
from tests.support.gateway import BASE_DOMAIN, wait_until
from tests.support.rollout_gateways import (
    STICKY,
    Rolling,
    acquainted,
    marked,
    name_of,
    register,
    served,
)
from tests.support.tenant_gateways import Platform, platform_of

MOST = {"waves": [{"gateways": "100%", "callers": 99}]}


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with platform_of() as made:
        made.cluster.host(app=["shop", "hidden", "blog"])
        for app, tenant in (("shop", "acme"), ("hidden", "beta"), ("blog", None)):
            register(made.gateway, app, {**STICKY, "tenant": tenant})
        yield made


def test_others_approve_and_strangers_see_nothing(platform: Platform) -> None:
    """16.15, 16.16, 16.17: each action needs its permission, and approvals are audited."""

    def acme(name: str, *may: str) -> str:
        return issuing.token(sub=name, tenants=["acme"], permissions=may)

    change = {"apps": {"new": {}}, "rollout": {"strategy": "immediate", "approvals": 1}}
    author, reviewer = acme("ann", "write", "rollout"), acme("bob", "approve")
    assert platform.call("POST", "changes", change, acme("ann", "write")).status == 403
    path = f"rollouts/{platform.done('POST', 'changes', change, author)['rollout']['id']}"
    stranger = issuing.token(tenants=["beta"])
    assert platform.done("GET", "rollouts", token=stranger) == {"rollouts": []}
    for act, token, status in (
        *(("abort", stranger, 404), ("start", author, 409), ("approve", author, 403)),
        *(("approve", reviewer, 200), ("start", reviewer, 403), ("start", author, 200)),
    ):
        assert platform.call("POST", f"{path}/{act}", token=token).status == status, act
    wait_until(lambda: '"approvals":["bob"]' in (platform.folder / "audit.jsonl").read_text())
    assert platform.done("GET", "apps/new")["tenant"] == "acme"


def test_a_tenant_has_few_rollouts_and_no_more_apps(platform: Platform) -> None:
    """16.16: apps that are still rolling out count toward the quota."""

    def add(number: int) -> tuple[int, str]:
        change = {"apps": {f"small-{number}": {}}, "rollout": "canary"}
        return platform.call("POST", "changes", change, issuing.token(tenants=["small"])).outcome

    platform.done("PUT", "tenants/small", {"apps": 2})
    assert [*map(add, range(3))] == [(200, ""), (200, ""), (403, "not_entitled")]
    platform.done("PUT", "tenants/small", {"apps": 9})
    assert [add(2), add(3)] == [(200, ""), (409, "too_many_rollouts")]


def test_no_rollout_opens_an_app(platform: Platform) -> None:
    """16.3: an app is never exposed before its new rules apply, or by a pending deletion."""
    gateway = platform.gateway
    rollout = Rolling(gateway, MOST, delete=["apps/blog", "rules/blog"])
    rollout.reach("paused", "start")
    platform.done("PUT", "apps/blog?wait=30", {**STICKY, "state": "suspended"})
    assert served([gateway], "blog") == [{"503"}]
    assert "suspended or restricted" in rollout.reach("rolled_back")["reason"]
    swap: dict[str, Any] = {"rules": {"blog": marked("guarded")}, "rollout": "canary"}
    swap["apps"] = {"blog": {"state": "active"}}
    assert platform.call("POST", "changes", swap).outcome == (409, "would_expose_app")
    assert served([gateway], "blog") == [{"503"}]


def test_a_secret_of_new_rules_stays(platform: Platform) -> None:
    """16.11, 16.17: a secret is protected while rules in a rollout refer to it."""
    platform.done("PUT", "secrets/pay?tenant=beta", {"value": "v"})
    rules = {"plugins": [{"headers": {"request": {"set": {"X-Key": "secret:pay"}}}}]}
    rollout = Rolling(platform.gateway, "canary", rules={"hidden": rules})
    assert platform.call("DELETE", "secrets/pay?tenant=beta").outcome == (409, "in_rollout")
    rollout.reach("rolled_back", "abort")


def test_a_catalog_keeps_its_deployments(platform: Platform) -> None:
    """16.11, 16.16: a dangling deployment would expose the next app that takes the ID."""
    catalog = {"llm": {}, "catalog": {"models": {"m": [{"id": "d", "app": "gpu"}]}}}
    platform.done("PUT", "apps/gpu", {})
    rollout = Rolling(platform.gateway, "canary", apps={"models": catalog})
    assert platform.call("DELETE", "apps/gpu").outcome == (409, "in_rollout")
    rollout.reach("rolled_back", "abort")
    rollout = Rolling(platform.gateway, "canary", delete=["apps/gpu"])
    assert platform.call("PUT", "apps/others", catalog).outcome == (409, "in_rollout")
    rollout.reach("rolled_back", "abort")


def test_a_tenant_does_not_see_the_names_of_the_platforms_gateways(
    platform: Platform, capsys: pytest.CaptureFixture[str]
) -> None:
    """16.4, 16.16: the gateways are still counted, so a healthy rollout shows progress."""
    token = issuing.token(tenants=["gamma"])
    assert platform.done("PUT", "apps/quiet?wait=30", {}, token)["acked"] == ["platform/1"]
    change = {"rules": {"quiet": marked("new")}, "rollout": "canary"}
    rollout_id = platform.done("POST", "changes", change, token)["rollout"]["id"]
    assert (
        main(["rollouts", "start", rollout_id, "--endpoint", platform.url, "--token", token]) == 0
    )
    out = capsys.readouterr().out
    assert "Not listed: 1 gateway operated by the platform." in out
    assert "no gateways remain" not in out
    assert name_of(platform.gateway) not in out
    platform.done("POST", f"rollouts/{rollout_id}/abort", token=token)


def test_a_gateway_apart_is_in_the_rollouts_of_its_tenants(platform: Platform) -> None:
    """16.9, 16.11, 16.18: other tenants' rollouts neither reach nor wait for the gateway.

    The remote gateway also responds to probes.
    """
    (edge,) = platform.cluster.start(platform.apart("edge-1", "acme"))
    both = [edge, platform.gateway]
    wait_until(
        lambda: served(both, "shop") == [{"old"}] * 2 and platform.row("edge-1").get("version")
    )
    nonce = platform.done("GET", f"probes/shop.{BASE_DOMAIN}/ticket")["nonce"]
    assert b"c1/edge-1" in edge.request(f"shop.{BASE_DOMAIN}", PATH + nonce).body
    foreign = Rolling(platform.gateway, MOST, rules={"hidden": marked("new")})
    assert "edge-1" not in str(foreign.reach("paused", "start"))
    own = Rolling(
        platform.gateway, {"waves": [{"gateways": ["c1/edge-1"]}]}, rules={"shop": marked("new")}
    )
    own.reach("paused", "start")
    assert served(both, "shop") == [{"new"}, {"old"}]
    seen = platform.done("GET", f"rollouts/{own.id}", token=issuing.token(tenants=["acme"]))
    assert [one["gateway"] for one in seen["gateways"]] == ["c1/edge-1"]
    assert seen["hidden_gateways"] == 1
    wait_until(lambda: own.shown()["traffic"]["new"]["requests"] == 20)
    bundle = platform.done("GET", "bundle?gateway=edge-1").decode()
    assert (f"rollouts.{own.id}." in bundle, f"rollouts.{foreign.id}." in bundle) == (True, False)
    own.reach("complete", "promote")
    foreign.reach("complete", "promote")
    assert served(both, "shop") == [{"new"}, {"new"}]


def test_it_completes_without_a_removed_gateway() -> None:
    """16.11: a killed gateway would otherwise block the rollout for an hour."""
    with platform_of() as own:
        other = own.cluster.gateway(own.settings)
        acquainted([own.gateway, other])
        strategy = {"strategy": "immediate", "max_failures": 1, "ack_timeout": 5}
        rollout = Rolling(own.gateway, strategy, apps={"late": {}})
        other.kill()
        rollout.act("start")
        wait_until(lambda: "silent" in str(rollout.shown()["gateways"]))
        assert rollout.act("remove?gateway=c1/typo") == "not_in_rollout"
        command = ["rollouts", "exclude", rollout.id, name_of(other)]
        assert main([*command, "--endpoint", own.url, "--token", issuing.token()]) == 0
        assert rollout.shown()["state"] == "complete"
