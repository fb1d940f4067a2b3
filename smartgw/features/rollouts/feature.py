"""Connects the rollouts feature to the gateway."""

from smartgw.control.feature import Feature


class RolloutsFeature(Feature):
    """Staged rollouts of configuration changes."""
