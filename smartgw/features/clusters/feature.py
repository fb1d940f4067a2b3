"""Connects the clusters feature to the gateway."""

from smartgw.control.feature import Feature


class ClustersFeature(Feature):
    """The cluster directory, and the owner cluster of each app."""
