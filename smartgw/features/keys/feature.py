"""Connects the keys feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.keys.records import KINDS


class KeysFeature(Feature):
    """API keys."""

    kinds = KINDS
