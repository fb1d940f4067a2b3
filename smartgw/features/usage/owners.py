"""Keeps the usage of a deleted tenant apart from that of a later tenant with the same name."""

import calendar
from datetime import date

from smartgw.features.apps.queries import app_tenant
from smartgw.features.tenants.former import FormerTenants, owned_since
from smartgw.features.usage.formats import UsageTable
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.usage_row import UsageKey


def with_since(state: ConfigState, key: UsageKey, day: date) -> UsageKey:
    """Return the key under which to store what a worker has counted on a day."""
    since = owned_since(state, key.tenant)
    # A request can end after its app was deleted, and even after the name has changed hands.
    if since < _midnight(day) or app_tenant(state, key.app_id) != key.tenant:
        return key
    return key._replace(since=f"{since:.6f}")


def with_owners(table: UsageTable, day: date, former: FormerTenants) -> UsageTable:
    """Return a table of a day in which the rows of former tenants have those tenants' labels."""
    if not former.names:
        return table
    owners = [
        former.owner(tenant, owned_at(since, day)) if tenant in former.names else tenant
        for tenant, since in zip(table.labels("tenant"), table.labels("since"), strict=True)
    ]
    return table.with_labels("tenant", owners)


def owned_at(since: str, day: date) -> float:
    """Return a Unix time at which the tenant of a row had its name, given `UsageKey.since`."""
    return float(since or _midnight(day))


def _midnight(day: date) -> int:
    return calendar.timegm(day.timetuple())
