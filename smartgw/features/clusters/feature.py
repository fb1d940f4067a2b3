"""Connects the clusters feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.clusters.problems import (
    CLUSTER_UNREACHABLE,
    DIRECTORY_DOWN,
    DIRECTORY_MISMATCH,
)


class ClustersFeature(Feature):
    """The cluster directory, and the owner cluster of each app."""

    problems = (CLUSTER_UNREACHABLE, DIRECTORY_DOWN, DIRECTORY_MISMATCH)
