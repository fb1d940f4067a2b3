"""The `[dashboard]` section of the settings."""

from typing import Annotated

from pydantic import (
    AfterValidator,
    Field,
)

from smartgw.base.hostnames import canonical_origin
from smartgw.settings.values import (
    Section,
    refuse,
    shown,
    unique,
)


def _origin(value: str) -> str:
    try:
        return canonical_origin(value)
    except ValueError:
        refuse(
            f"{shown(value)} is not a valid origin", "write https:// and a hostname, without a path"
        )


class DashboardConfig(Section):
    """The web dashboard."""

    public: bool = Field(
        default=False,
        description=(
            "Also serve the dashboard at the gateway's `hostnames`, over HTTPS only. Operators and "
            "tenants sign in there with an API token, or through the provider in `[oidc]`."
        ),
    )
    origins: Annotated[
        tuple[Annotated[str, AfterValidator(_origin)], ...], AfterValidator(unique)
    ] = Field(
        default=(),
        max_length=16,
        examples=[["https://ops.example.com"]],
        description=(
            "Origins at which a single sign-on proxy exposes the dashboard. The proxy must add a "
            "token from a configured issuer. Any page on these origins can act with that token's "
            "permissions."
        ),
    )
