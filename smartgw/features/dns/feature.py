"""Connects the dns feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.dns.problems import (
    DS_MISMATCH,
    GATEWAY_CLOCK,
    HOSTNAME_SHADOWED,
    SECONDARY_LAGGING,
    SIGNATURES_EXPIRING,
    ZONE_REJECTED,
    ZONES_LOADING,
)
from smartgw.features.dns.records import KINDS


class DnsFeature(Feature):
    """Authoritative DNS: zones, DNSSEC and DNS over HTTPS."""

    kinds = KINDS

    problems = (
        DS_MISMATCH,
        GATEWAY_CLOCK,
        HOSTNAME_SHADOWED,
        SECONDARY_LAGGING,
        SIGNATURES_EXPIRING,
        ZONES_LOADING,
        ZONE_REJECTED,
    )
