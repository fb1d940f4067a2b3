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


class DnsFeature(Feature):
    """Authoritative DNS: zones, DNSSEC and DNS over HTTPS."""

    problems = (
        DS_MISMATCH,
        GATEWAY_CLOCK,
        HOSTNAME_SHADOWED,
        SECONDARY_LAGGING,
        SIGNATURES_EXPIRING,
        ZONES_LOADING,
        ZONE_REJECTED,
    )
