"""No write adds a misspelled rule, but a stored one keeps working and is reported."""

import json
import time

from smartgw.features.apps.feature import AppsFeature
from smartgw.features.apps.records import Policy, RulesHead
from smartgw.state.interface import BY_GATEWAY
from tests.support.in_process.gateway import in_process_gateway

DENY = {"plugins": [{"ip_filter": {"deny": ["::ffff:10.0.0.1"]}}]}
ADMIN = {
    "name": "admin",
    "match": [{"regex": "^/admin"}],
    "plugins": [{"respond": {"status": 403}}],
}
RULES = {"routes": [ADMIN]}


async def test_new_mistakes_are_refused_and_stored_ones_are_reported() -> None:
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/shop", {})
        writes = [
            ("PUT apps/shop/rules", RULES, "^/admin.*"),
            ("POST apps/shop/rules/format", RULES, "^/admin.*"),
            ("POST changes", {"rules": {"shop": RULES}}, "^/admin.*"),
            ("PUT policies/staff", DENY, "write 10.0.0.1"),
            ("POST changes", {"policies": {"staff": DENY}}, "write 10.0.0.1"),
            ("PUT plugins", DENY, "write 10.0.0.1"),
            ("POST changes", DENY, "write 10.0.0.1"),
        ]
        for line, body, spelling in writes:
            response = await gateway.call(line, body)
            assert response.status in (400, 422), (line, response.body)
            assert spelling in json.dumps(response.body), line

        store = gateway.core.store
        assert store is not None
        content, policy = (
            json.dumps(each, separators=(",", ":")).encode() for each in (RULES, DENY)
        )
        stored = (
            RulesHead("shop", content),
            RulesHead("", policy),
            Policy("default", "staff", policy),
        )
        for record in stored:
            await store.write(record, 0, intent=BY_GATEWAY)
        await gateway.core.settle()
        assert (await gateway.request("GET /admin", host="shop.apps.test")).status == 403
        for line, body, _ in writes:
            await gateway.ok(line, body)
        await gateway.ok("PUT apps/shop/rules", {"routes": [{"name": "rest"}, ADMIN]})

        (apps,) = (each for each in gateway.core.features if isinstance(each, AppsFeature))

        async def owners() -> set[object]:
            return {finding.facts["owner"] for finding in await apps.check(time.monotonic())}

        assert await owners() == {'the rules of app "shop"', "the global plugins"}
        await gateway.ok("PUT plugins?force=true", {"plugins": []})
        fixed = {"routes": [{"name": "rest"}, ADMIN | {"match": [{"regex": "^/admin.*"}]}]}
        change = await gateway.ok("POST changes", {"rules": {"shop": fixed}, "force": True})
        assert await owners() == {'policy "staff"'}
        await gateway.ok("POST rollbacks", {"generation": change["generation"], "force": True})
        assert 'the rules of app "shop"' in await owners()
