"""Connects the metering feature to the gateway."""

from smartgw.control.feature import Feature


class MeteringFeature(Feature):
    """Model routing, token budgets and usage reports."""

    data = "smartgw.features.metering.data.extension"
