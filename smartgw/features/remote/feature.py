"""Connects the remote feature to the gateway."""

from smartgw.control.feature import Feature


class RemoteFeature(Feature):
    """Remote gateways, which follow signed bundles instead of the shared state."""
