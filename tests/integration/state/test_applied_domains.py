"""Verified domains in changes, against a real bucket."""

from typing import Any

import pytest

from smartgw.features.apps.queries import name_holder
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import get_claim
from smartgw.routing.app_config import AppState
from smartgw.state.kinds import kind_of
from tests.support.in_process.tenant_writes import OK, OPERATOR, TenantWrites
from tests.support.state.state_stores import StoreGroup

DOMAIN = "www.example.org"


def files(**domain: str) -> dict[str, Any]:
    apps = {name: {"tenant": "acme"} for name in ("old", "new")}
    return {"manager": "site", "prune": True, "apps": apps, "domains": {DOMAIN: domain}}


async def verified(gateways: StoreGroup) -> TenantWrites:
    writes = TenantWrites(await gateways.add())
    assert await writes.apply("acme", files(app="old")) == OK
    await writes.check_domains()
    assert writes.serving(DOMAIN) == set()
    writes.proofs.add((DOMAIN, "old"))
    await writes.check_domains()
    assert writes.serving(DOMAIN) == {"old"}
    return writes


async def test_applying_a_verified_domain_again_stores_nothing(gateways: StoreGroup) -> None:
    writes = await verified(gateways)
    generation = writes.state.generation
    assert await writes.apply("acme", files(app="old")) == OK
    assert writes.state.generation == generation
    assert {*map(kind_of, writes.state.records)} == {"apps", "domains", "inventories"}


async def test_a_domain_moves_and_moves_back(gateways: StoreGroup) -> None:
    """The domain stays verified in both directions, and `from` can stay in the file."""
    writes = await verified(gateways)
    moved = files(app="new", **{"from": "old"})
    assert await writes.apply("acme", moved) == OK
    assert writes.serving(DOMAIN) == {"new"}
    generation = writes.state.generation
    assert await writes.apply("acme", moved) == OK
    assert writes.state.generation == generation
    assert await writes.roll_back("acme", generation) == OK
    assert writes.serving(DOMAIN) == {"old"}


@pytest.mark.parametrize("tenant", [None, "default"])
async def test_a_domain_moves_within_the_default_tenant(
    gateways: StoreGroup, tenant: str | None
) -> None:
    writes = TenantWrites(await gateways.add())
    apps = {"old": {}, "new": {"tenant": tenant}}
    assert await writes.apply(OPERATOR, {"apps": apps, "domains": {DOMAIN: {"app": "old"}}}) == OK
    writes.proofs.add((DOMAIN, "old"))
    await writes.check_domains()
    assert writes.serving(DOMAIN) == {"old"}
    assert await writes.apply(OPERATOR, {"domains": {DOMAIN: {"app": "new", "from": "old"}}}) == OK
    assert writes.serving(DOMAIN) == {"new"}


async def test_a_domain_cannot_be_taken(gateways: StoreGroup) -> None:
    """A domain cannot be taken from a suspended app or another tenant, and its app stays hidden."""
    writes = await verified(gateways)
    for guess in ("old", "new", "missing"):
        theft = {"apps": {"thief": {}}, "domains": {DOMAIN: {"app": "thief", "from": guess}}}
        assert await writes.apply("beta", theft) == OK
        claim = get_claim(writes.state, DOMAIN, "thief")
        assert claim is not None
        assert claim.state is ClaimState.PENDING
        assert writes.serving(DOMAIN) == {"old"}
    await writes.set_state("old", AppState.SUSPENDED)
    move = {"domains": {DOMAIN: {"app": "new", "from": "old"}}}
    assert await writes.apply("acme", move) == "not_allowed"
    assert await writes.apply("acme", {"delete": [f"domains/old/{DOMAIN}"]}) == "not_allowed"
    assert name_holder(writes.state, DOMAIN) == "old"


async def test_a_rollback_does_not_verify_a_domain(gateways: StoreGroup) -> None:
    """A rollback does not verify a domain, because its proof may no longer exist."""
    writes = await verified(gateways)
    assert await writes.apply(OPERATOR, {"delete": [f"domains/old/{DOMAIN}"]}) == OK
    assert await writes.roll_back(OPERATOR, writes.state.generation) == OK
    claim = get_claim(writes.state, DOMAIN, "old")
    assert claim is not None
    assert claim.state is ClaimState.PENDING
