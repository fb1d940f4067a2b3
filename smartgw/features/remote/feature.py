"""Connects the remote feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.remote.records import KINDS


class RemoteFeature(Feature):
    """Remote gateways, which follow signed bundles instead of the shared state."""

    kinds = KINDS
