"""Change review settings."""

from typing import Literal

from pydantic import Field

from smartgw.settings.values import FeatureSection


class RolloutsConfig(FeatureSection):
    """Change review."""

    name = "rollouts"
    after = "encryption"

    require_rollout: tuple[Literal["apps", "rules", "plugins"], ...] = Field(
        default=(),
        examples=[["rules", "plugins"]],
        description=(
            "Record types that can be changed only through a rollout; direct writes are "
            "rejected. Operational changes, such as suspending an app, always take effect "
            "immediately. `rules` includes policies."
        ),
    )
    approvals: int = Field(
        default=0,
        ge=0,
        le=10,
        description=(
            "Minimum number of approvals, not counting the author, that a rollout needs before "
            "it starts. A rollout can require more."
        ),
    )


SECTIONS = (RolloutsConfig,)
