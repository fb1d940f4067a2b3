"""Connects the domains feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.domains.problems import DOMAIN_UNPROVEN
from smartgw.features.domains.records import KINDS


class DomainsFeature(Feature):
    """Custom domains: claims, ownership proofs and periodic checks."""

    kinds = KINDS

    problems = (DOMAIN_UNPROVEN,)
