"""Naming the tenant `default` means the same as omitting the tenant."""

from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import App, app_key
from smartgw.state.kinds import decode, encode
from tests.support.in_process.tenant_writes import OK, OPERATOR, TenantWrites
from tests.support.state.state_stores import StoreGroup


def test_a_stored_app_that_names_the_default_tenant_is_normalized() -> None:
    stored = encode(App("shop", tenant="acme")).replace(b'"acme"', b'"default"')
    assert decode(app_key("shop"), stored) == App("shop")


async def test_naming_the_default_tenant_stores_nothing(gateways: StoreGroup) -> None:
    writes = TenantWrites(await gateways.add())
    assert await writes.apply(OPERATOR, {"apps": {"shop": {}}}) == OK
    generation = writes.state.generation
    for author in (OPERATOR, "default"):
        assert await writes.apply(author, {"apps": {"shop": {"tenant": "default"}}}) == OK
    assert writes.state.generation == generation


async def test_a_route_can_lead_to_an_app_that_names_the_default_tenant(
    gateways: StoreGroup,
) -> None:
    writes = TenantWrites(await gateways.add())
    rules = {"routes": [{"name": "all", "to": "back"}], "upstreams": {"back": {"app": "back"}}}
    change = {"apps": {"front": {}, "back": {"tenant": "default"}}, "rules": {"front": rules}}
    assert await writes.apply(OPERATOR, change) == OK


async def test_another_tenant_cannot_name_the_default_tenant(gateways: StoreGroup) -> None:
    """Only an omitted tenant stands for the tenant of the caller's token."""
    writes = TenantWrites(await gateways.add())
    assert await writes.apply("acme", {"apps": {"shop": {"tenant": "default"}}}) == "unknown_tenant"
    assert await writes.apply("acme", {"apps": {"shop": {}}}) == OK
    assert get_app(writes.state, "shop") == App("shop", tenant="acme")
