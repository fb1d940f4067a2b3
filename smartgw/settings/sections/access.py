"""The `[access]` section of the settings."""

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Seconds,
    Section,
)


class AccessConfig(Section):
    """Access control for restricted apps."""

    max_staleness: Seconds = Field(
        default=86_400.0,
        description=(
            "Seconds for which the last known keys and rules are used while the shared state is "
            "unavailable. After that, restricted apps return 503 `access_policy_stale`."
        ),
    )
