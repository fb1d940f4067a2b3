"""The customers that tests and benchmarks build are ones that a gateway accepts."""

import pytest

from tests.support.in_process.gateway import in_process_gateway
from tests.support.samples.customers import Customer, add_customers, customers_state


@pytest.mark.extended
async def test_a_gateway_has_every_part_of_a_customer() -> None:
    customer = Customer(7)
    async with in_process_gateway({"domains.probe": False}) as gateway:
        await add_customers(gateway, range(50))
        assert (await gateway.ok(f"GET apps/{customer.app}"))["tenant"] == customer.tenant
        domain = await gateway.ok(f"GET apps/{customer.app}/domains/{customer.domain}")
        assert domain["state"] == "active"
        assert (await gateway.call(f"GET keys/{customer.key_id}")).status == 200
        assert customer.join_token_id in str(await gateway.ok("GET join-tokens"))
        assert (
            await gateway.request("GET /admin", host=customer.domain, client="198.51.100.1")
        ).status == 403


def test_all_records_of_a_customer_are_readable() -> None:
    state = customers_state(3)
    assert not state.unreadable
    assert len(state.records) == 3 * 6
