"""Connects the domains feature to the gateway."""

from smartgw.control.feature import Feature


class DomainsFeature(Feature):
    """Custom domains: claims, ownership proofs and periodic checks."""
