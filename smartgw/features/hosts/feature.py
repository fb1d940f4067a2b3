"""Connects the hosts feature to the gateway."""

from smartgw.control.feature import Feature


class HostsFeature(Feature):
    """Hosts: discovery, enrollment and draining."""
