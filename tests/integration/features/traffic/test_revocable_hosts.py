"""The list of hosts offers a revocation exactly where the API accepts it."""

import pytest

from tests.support.in_process.gateway import in_process_gateway
from tests.support.samples.customers import Customer, add_customers, connect_hosts


@pytest.mark.parametrize("is_platform_host", [False, True])
async def test_a_tenant_can_revoke_only_the_hosts_of_its_own_tokens(is_platform_host):
    customer = Customer(0)
    async with in_process_gateway({}) as gateway:
        await add_customers(gateway, [customer.number])
        if is_platform_host:
            await gateway.ok(f"DELETE join-tokens/{customer.join_token_id}")
            enrollment = {"key": str(customer.identity.public_key), "apps": [customer.app]}
            await gateway.ok(f"PUT enrollments/east/{customer.host_id}", enrollment)
        connect_hosts(gateway, [customer.number])
        rights = {"name": "own", "tenant": customer.tenant, "permissions": ["read", "write"]}
        token = (await gateway.ok("POST tokens", rights))["token"]

        assert [host["revocable"] for host in (await gateway.ok("GET hosts"))["hosts"]] == [True]
        (host,) = (await gateway.call("GET hosts", token=token)).body["hosts"]
        revoked = await gateway.call(f"POST hosts/{customer.host_id}/revoke", {}, token=token)
        expected = (False, 404) if is_platform_host else (True, 200)
        assert (host["revocable"], revoked.status) == expected
