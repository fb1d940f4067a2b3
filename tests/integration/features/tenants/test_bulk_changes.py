"""One change that touches many tenants."""

from unittest.mock import patch

import pytest

from smartgw.features.rollouts import writes
from smartgw.features.tenants.ledger import Ledger
from tests.support.in_process.gateway import in_process_gateway


@pytest.mark.extended
@pytest.mark.parametrize("has_rollout", [False, True])
async def test_the_work_grows_no_faster_than_the_number_of_tenants(has_rollout):
    async def costs_computed(count):
        apps = {f"app-{number}": {"tenant": f"t{number}"} for number in range(count)}
        async with in_process_gateway({}) as gateway:
            if has_rollout:
                staged = {f"staged-{name}": app for name, app in apps.items()}
                await gateway.ok("POST changes", {"apps": staged, "rollout": "canary"})
            with patch.object(Ledger, "_cost", autospec=True, side_effect=Ledger._cost) as cost:
                await gateway.ok("POST changes", {"apps": apps})
        return cost.call_count

    assert 0 < await costs_computed(60) < 6 * await costs_computed(20)


async def test_each_tenant_is_held_to_its_own_quota():
    async with in_process_gateway({}) as gateway:
        for name in ("first", "second"):
            await gateway.ok(f"PUT tenants/{name}", {"apps": 1})
        apps = {"a": {"tenant": "first"}, "b": {"tenant": "second"}}
        refused = await gateway.call("POST changes", {"apps": apps | {"c": {"tenant": "second"}}})
        assert refused.status == 403
        assert refused.body["error"]["tenant"] == "second"
        await gateway.ok("POST changes", {"apps": apps})


async def test_a_pending_rollout_is_not_examined_again_for_each_policy():
    async def apps_examined(gateway, names):
        policy = {"plugins": [{"ip_filter": {"allow": ["192.0.2.1/32"]}}]}
        policies = {f"{name}/p": policy for name in names}
        with patch.object(writes, "policy_keys_of", side_effect=writes.policy_keys_of) as examine:
            await gateway.ok("POST changes", {"policies": policies})
        return examine.call_count

    async with in_process_gateway({}) as gateway:
        apps = {f"app-{number}": {} for number in range(5)}
        await gateway.ok("POST changes", {"apps": apps, "rollout": "canary"})
        assert 0 < await apps_examined(gateway, "ab") == await apps_examined(gateway, "cdefghij")


async def test_suspending_a_staged_app_does_not_release_its_reservation():
    async def memory_used(gateway):
        quotas = (await gateway.ok("GET tenants/acme/quotas"))["quotas"]
        return next(quota["usage"] for quota in quotas if quota["name"] == "memory_bytes")

    app = {"tenant": "acme"}
    hostnames = [f"long-host-name-{number}.example.com" for number in range(20)]
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT tenants/acme", {"hostnames": 20})
        await gateway.ok("PUT apps/first", app)
        staged = {"first": app | {"hostnames": hostnames}}
        await gateway.ok("POST changes", {"apps": staged, "rollout": "canary"})
        quotas = {"memory_bytes": await memory_used(gateway) + 100}
        await gateway.ok("PUT tenants/acme", {"hostnames": 20, "quotas": quotas})

        suspension = {"first": app | {"state": "suspended"}}
        refused = await gateway.call("POST changes", {"apps": suspension | {"second": app}})
        assert (refused.status, refused.body["error"]["quota"]) == (403, "memory_bytes")
        await gateway.ok("POST changes", {"apps": suspension})
