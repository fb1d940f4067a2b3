"""Connects the apps feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.apps.kinds import KINDS
from smartgw.features.apps.problems import CATALOG_BYPASSED


class AppsFeature(Feature):
    """Apps and their routing rules."""

    kinds = KINDS

    problems = (CATALOG_BYPASSED,)
