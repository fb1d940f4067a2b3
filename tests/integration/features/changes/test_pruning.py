"""Pruning deletes only what its manager created."""

import zlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.features.apps.records import app_key
from smartgw.features.changes.managers import INVENTORIES, ManagedRecords, Manager
from smartgw.state.interface import BY_GATEWAY
from tests.support.in_process.gateway import BASE_DOMAIN, InProcessGateway, in_process_gateway

GUARD = {"plugins": [{"ip_filter": {"allow": ["198.51.100.0/24"]}}]}
ZONE = {"text": "@ 60 SOA ns hostmaster 1 60 60 60 60\n@ 60 NS ns.example.net.\n"}


@pytest.fixture
async def gateway() -> AsyncIterator[InProcessGateway]:
    async with in_process_gateway({}) as running:
        yield running


def files(apps: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    return {"manager": "git", "prune": True, "apps": {"first": {}, **(apps or {})}, **fields}


async def apply(gateway: InProcessGateway, change: dict[str, Any]) -> set[str]:
    """Apply a change, and return the records that it deletes."""
    changed = (await gateway.ok("POST changes", change))["changed"]
    return {item["record"] for item in changed if item["action"] == "delete"}


async def test_an_adopted_app_is_released_with_its_guards(gateway: InProcessGateway) -> None:
    await gateway.ok("PUT apps/legacy", {})
    await gateway.ok("POST changes", {"zones": {"old.example": ZONE}})
    commit = files(
        {"legacy": {"policy": "office"}, "new": {}},
        rules={"legacy": GUARD},
        policies={"office": GUARD},
        zones={"old.example": ZONE, "new.example": ZONE},
    )
    for _ in range(2):
        await apply(gateway, commit)
    assert await apply(gateway, files(force=True)) == {"apps/new", "zones/new.example"}
    assert (await gateway.request("GET /", host=f"legacy.{BASE_DOMAIN}")).status == 403
    again = await gateway.ok("POST changes", files())
    assert (again["changed"], again["advice"]) == ([], [])

    # A record stays the manager's own when its deletion is undone, but not for the next manager.
    await apply(gateway, files({"new": {}}))
    generation = (await gateway.ok("POST changes", files()))["generation"]
    await gateway.ok("POST rollbacks", {"generation": generation})
    assert await apply(gateway, files(dry_run=True)) == {"apps/new"}
    await apply(gateway, {"manager": "other", "apps": {"new": {}}})
    released = await gateway.ok("POST changes", {"manager": "other", "prune": True})
    assert released["changed"] == []
    assert 'manager "other" releases apps/new' in released["advice"][0]


async def test_a_record_of_unknown_provenance_is_pruned_only_by_force(
    gateway: InProcessGateway,
) -> None:
    await gateway.ok("POST changes", {"apps": {"first": {}, "old": {}}})
    manager, store = Manager("git"), gateway.core.store
    keys = [app_key("first"), app_key("old")]
    stored_by_0_1_0 = ManagedRecords(manager, zlib.compress("\n".join(keys).encode()))
    await store.commit(lambda _: {manager.inventory_key: stored_by_0_1_0}, BY_GATEWAY)
    await apply(gateway, files({"old": {}, "new": {}}))

    # Version 0.1.0 must find the same keys.
    (inventory,) = store.state.listed_records(INVENTORIES, ManagedRecords)
    assert zlib.decompress(inventory.keys).decode().split() == [*keys, app_key("new")]

    refused = await gateway.call("POST changes", files({"new": {}}))
    assert refused.body["error"]["reason"] == "needs_force"
    assert await apply(gateway, files({"old": {}})) == {"apps/new"}
    assert await apply(gateway, files(force=True)) == {"apps/old"}
