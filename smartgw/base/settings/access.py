"""Settings for who may call apps (contract 14)."""

from pydantic import Field

from smartgw.base.settings.values import Seconds, Section


class AccessConfig(Section):
    """Who may call apps that are not for everybody."""

    stale: Seconds = Field(
        default=86_400.0,
        description="Seconds without the shared state after which such apps get 503 "
        "`access_unknown`. Until then the last known keys and rules count.",
    )
