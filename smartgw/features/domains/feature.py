"""Connects the domains feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.domains.problems import DOMAIN_UNPROVEN


class DomainsFeature(Feature):
    """Custom domains: claims, ownership proofs and periodic checks."""

    problems = (DOMAIN_UNPROVEN,)
