"""Connects the rollouts feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.rollouts.problems import ROLLOUT_STUCK


class RolloutsFeature(Feature):
    """Staged rollouts of configuration changes."""

    problems = (ROLLOUT_STUCK,)
