"""A change to one customer's domain is observed without observing the others."""

from dataclasses import replace
from unittest.mock import Mock

from smartgw.features.apps.domain_keys import domain_key
from smartgw.features.apps.queries import app_tenant, get_app
from smartgw.features.apps.records import app_key
from smartgw.features.webhooks.service import with_changes
from smartgw.features.webhooks.sources import DomainEvents
from tests.support.samples.customers import Customer, customers_state


async def test_following_changes_equals_observing_everything():
    context = Mock(state=customers_state(5))
    context.apps.tenant = lambda app_id: app_tenant(context.state, app_id)
    context.extensions.statuses.hostname.return_value = None
    events = DomainEvents(context)
    source = events.source

    async def observe(tenant):
        everything = [seen async for seen in source.observe({tenant})]
        return {seen.subject: seen for seen in everything if tenant in seen.audience}

    assert source.changes() is None
    before = {tenant: await observe(tenant) for tenant in (None, "c0", "c1", "c2", "c3")}
    moved, removed = Customer(0), Customer(2)
    context.state, changed = context.state.with_change(
        {
            app_key(moved.app): replace(get_app(context.state, moved.app), tenant="c1"),
            domain_key(removed.domain, removed.app): None,
        }
    )
    version = source.version()
    events.apply(context.state, changed)

    changes = source.changes()
    assert source.version() != version
    assert len(changes) == 2
    for tenant, observed in before.items():
        assert with_changes(observed, changes, tenant) == await observe(tenant)
    assert with_changes(before["c3"], changes, "c3") is before["c3"]
    assert source.changes() == {}
