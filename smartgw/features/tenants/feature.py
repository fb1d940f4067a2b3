"""Connects the tenants feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.tenants.records import KINDS


class TenantsFeature(Feature):
    """Tenants: ownership, quotas, secrets and suspension."""

    kinds = KINDS
