"""Connects the tunnels feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.tunnels.problems import CLUSTER_KEY_PENDING, TUNNELS_MISSING


class TunnelsFeature(Feature):
    """Tunnels: hosts that dial in to the gateway."""

    data = "smartgw.features.tunnels.data.extension"
    problems = (CLUSTER_KEY_PENDING, TUNNELS_MISSING)
