"""Connects the dns feature to the gateway."""

from smartgw.control.feature import Feature


class DnsFeature(Feature):
    """Authoritative DNS: zones, DNSSEC and DNS over HTTPS."""
