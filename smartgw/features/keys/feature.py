"""Connects the keys feature to the gateway."""

from smartgw.control.feature import Feature


class KeysFeature(Feature):
    """API keys."""
