"""The list of apps follows each change, although only the changed apps are read again."""

from tests.support.in_process.gateway import in_process_gateway


async def test_the_list_follows_new_changed_and_deleted_apps():
    async with in_process_gateway({}) as gateway:

        async def listed(match=""):
            page = await gateway.ok(f"GET traffic/apps?sort=app_id&match={match}")
            return [row["app_id"] for row in page["apps"]]

        await gateway.ok("POST changes", {"apps": {"blog": {}, "wiki": {}}})
        assert await listed() == ["blog", "wiki"]
        await gateway.ok("PUT tenants/acme", {})
        assert await listed() == ["blog", "wiki"]
        await gateway.ok("PUT apps/shop", {})
        await gateway.ok("DELETE apps/blog?force=true")
        await gateway.ok("PATCH apps/wiki", {"labels": {"team": "docs"}})
        assert await listed() == ["shop", "wiki"]
        assert await listed("docs") == ["wiki"]
