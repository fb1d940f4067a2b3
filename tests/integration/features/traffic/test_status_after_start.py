"""While a gateway with many customers postpones its checks, it calls no served app hostless."""

import asyncio

from smartgw.base import startup
from tests.support.in_process.gateway import in_process_gateway
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.samples.customers import Customer, add_customers, connect_hosts

CUSTOMERS = 30
"""More than a call evaluates by itself."""


async def test_a_starting_gateway_knows_the_hosts_that_have_connected():
    served, waiting = Customer(0), Customer(1)
    with startup.starting():
        async with in_process_gateway({}) as gateway:

            async def state(customer):
                return (await gateway.ok(f"GET traffic/apps/{customer.app}"))["status"]["state"]

            await add_customers(gateway, range(CUSTOMERS))
            assert [await state(served), await state(waiting)] == ["pending", "pending"]
            connect_hosts(gateway, [served.number])
            async with asyncio.timeout(WAIT_TIMEOUT):
                while await state(served) != "live":
                    pass  # each call lets the gateway run

            summary = (await gateway.ok("GET problems"))["summary"]
            assert summary["state"] == "unknown", summary
            assert waiting.app not in str(summary)
