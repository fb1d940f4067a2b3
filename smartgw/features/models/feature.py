"""Connects the models feature to the gateway."""

from smartgw.control.feature import Feature


class ModelsFeature(Feature):
    """Routes model calls, prices them and holds them to their budgets, all in the data plane."""

    data = "smartgw.features.models.data.extension"
