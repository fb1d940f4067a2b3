"""The `[access]` section of the settings."""

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Seconds,
    Section,
)


class AccessConfig(Section):
    """Access control while the shared state is unavailable."""

    max_staleness: Seconds = Field(
        default=86_400.0,
        description=(
            "Seconds for which a gateway without the shared state accepts the passwords, sessions, "
            "keys and tokens that it last knew. After that, requests that need one get 503, and "
            "only the commands on its own machine can use its API. Public apps keep working."
        ),
    )
