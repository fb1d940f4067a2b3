"""Connects the rollouts feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.rollouts.problems import ROLLOUT_STUCK
from smartgw.features.rollouts.records import KINDS


class RolloutsFeature(Feature):
    """Staged rollouts of configuration changes."""

    kinds = KINDS
    data = "smartgw.features.rollouts.data.extension"
    problems = (ROLLOUT_STUCK,)
