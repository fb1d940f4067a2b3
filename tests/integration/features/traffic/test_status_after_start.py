"""While a gateway with many customers postpones its checks, it still follows hosts and requests."""

import asyncio

from smartgw.base import startup
from smartgw.features.status.apps import decide
from smartgw.telemetry.app_outcomes import APP_ERROR
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.in_process.gateway import in_process_gateway
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.samples.customers import Customer, add_customers, connect_hosts

CUSTOMERS = 30
"""More than a call evaluates by itself."""


async def test_a_starting_gateway_knows_of_connected_hosts_and_failing_requests(monkeypatch):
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

            monkeypatch.setattr(decide, "SUSTAINED_SECONDS", 0.0)
            counts = TrafficCounts()
            errors = counts.outcomes_of(served.app).failures(APP_ERROR)
            errors.count = decide.MIN_FAILURES
            errors.describe(b"/", 0.01)
            async with asyncio.timeout(WAIT_TIMEOUT):
                while await state(served) != "down":
                    for listener in gateway.core.monitor.on_traffic:
                        listener(counts)
                    await asyncio.sleep(0.05)
