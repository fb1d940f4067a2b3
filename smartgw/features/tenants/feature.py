"""Connects the tenants feature to the gateway."""

from smartgw.control.feature import Feature


class TenantsFeature(Feature):
    """Tenants: ownership, quotas, secrets and suspension."""
