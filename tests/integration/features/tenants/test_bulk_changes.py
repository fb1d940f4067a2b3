"""One change that touches many tenants."""

from unittest.mock import patch

import pytest

from smartgw.features.tenants.ledger import Ledger
from tests.support.in_process.gateway import in_process_gateway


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
