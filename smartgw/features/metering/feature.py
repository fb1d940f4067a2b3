"""Connects the metering feature to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import Bound
from smartgw.control.feature import Feature
from smartgw.features.metering.api import UsageApi


class MeteringFeature(Feature):
    """Model routing, token budgets and usage reports."""

    data = "smartgw.features.metering.data.extension"

    def routes(self) -> Iterable[Bound]:
        return UsageApi(lambda: self.context.watch.usage).bounds
