"""States that somebody chose are named and counted as such, and failures never are."""

import asyncio

from tests.support.in_process.gateway import in_process_gateway
from tests.support.processes.servers import WAIT_TIMEOUT


async def expect(gateway, label, turned_off, impaired):
    async def observe():
        status = (await gateway.ok("GET apps/shop"))["status"]
        summary = (await gateway.ok("GET problems"))["summary"]
        return status["label"], status["chosen"], summary["turned_off"], summary["app_count"]

    async with asyncio.timeout(WAIT_TIMEOUT):
        while await observe() != (label, label != "Down", turned_off, impaired):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_only_a_maintenance_page_makes_a_fixed_error_chosen():
    page, error = [{"respond": {"body": "Back soon"}}], [{"respond": {"status": 503}}]
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/shop", {})
        for rules in ({"plugins": page}, {"routes": [{"name": "all", "plugins": page}]}):
            await gateway.ok("PUT apps/shop/rules?force=true", rules)
            await expect(gateway, "In maintenance", "1 app is in maintenance.", 0)
            await gateway.ok("PUT apps/shop/rules?force=true", {"plugins": error})
            await expect(gateway, "Down", "", 1)


async def test_an_app_is_counted_when_it_is_suspended_after_its_upstream():
    rules = {"upstreams": {"api": {"app": "api"}}, "routes": [{"name": "all", "to": "api"}]}
    async with in_process_gateway({}) as gateway:
        apps = {"shop": {}, "api": {"state": "suspended"}}
        await gateway.ok("POST changes", {"apps": apps, "rules": {"shop": rules}})
        await expect(gateway, "Down", "1 app is suspended.", 1)
        await gateway.ok("PATCH apps/shop", {"state": "suspended"})
        await expect(gateway, "Suspended", "2 apps are suspended.", 0)
