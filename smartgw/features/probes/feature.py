"""Connects the probes feature to the gateway."""

from smartgw.control.feature import Feature


class ProbesFeature(Feature):
    """Reachability probes for the hostnames of apps."""

    data = "smartgw.features.probes.data.extension"
