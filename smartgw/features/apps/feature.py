"""Connects the apps feature to the gateway."""

from smartgw.control.feature import Feature


class AppsFeature(Feature):
    """Apps and their routing rules."""
