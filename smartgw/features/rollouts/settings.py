"""The settings of review for changes (16.15)."""

from typing import Literal

from pydantic import Field

from smartgw.base.settings.values import FeatureSection


class RolloutsConfig(FeatureSection):
    """Review of changes. Give all gateways with a control API the same values."""

    name = "rollouts"
    after = "vault"

    require_rollout: tuple[Literal["apps", "rules", "plugins"], ...] = Field(
        default=(),
        examples=[["rules", "plugins"]],
        description="Kinds of records that change by rollouts only. A plain write of one is "
        "refused. Facts, such as the suspension of an app, are always in force at once.",
    )
    approvals: int = Field(
        default=0,
        ge=0,
        le=10,
        description="How many others than its author must approve a rollout before it starts. A "
        "rollout may ask for more.",
    )


SECTION = RolloutsConfig
