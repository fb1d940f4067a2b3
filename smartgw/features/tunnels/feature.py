"""Connects the tunnels feature to the gateway."""

from smartgw.control.feature import Feature


class TunnelsFeature(Feature):
    """Tunnels: hosts that dial in to the gateway."""
