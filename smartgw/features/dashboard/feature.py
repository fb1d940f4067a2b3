"""Connects the dashboard feature to the gateway."""

from smartgw.control.feature import Feature


class DashboardFeature(Feature):
    """The web dashboard and its terminal counterpart, `smartgw top`."""
