"""Dashboard grants that name no tenant."""

from smartgw.state.settings import stored_settings
from tests.support.in_process.gateway import in_process_gateway

OPERATORS = {"claim": "groups", "value": "ops"}
CUSTOMERS = {"claim": "groups", "value": "acme"}


async def test_a_new_grant_must_name_its_tenant_once_there_are_tenants():
    settings = {
        "dashboard.public": True,
        "oidc.issuer": "https://127.0.0.1:1",
        "oidc.client_id": "smartgw",
        "oidc.grants": [OPERATORS],
    }
    async with in_process_gateway(settings) as gateway:
        await gateway.ok("PUT apps/shop", {"tenant": "acme"})
        for line in ("PATCH settings", "POST changes"):
            refused = await gateway.call(
                line, {"settings": {"oidc.grants": [OPERATORS, CUSTOMERS]}}
            )
            assert "the grant for acme names no tenant" in refused.body["error"]["message"]

        limited = {**CUSTOMERS, "tenant": "acme"}
        auditors = {"claim": "groups", "value": "audit"}
        change = {"settings": {"oidc.grants": [OPERATORS, limited, {**auditors, "tenant": "*"}]}}
        await gateway.ok("POST changes", change)
        stored = stored_settings(gateway.core.state).values["oidc.grants"]
        assert stored == [OPERATORS, limited, auditors]
        assert not (await gateway.ok("POST changes", change))["changed"]
