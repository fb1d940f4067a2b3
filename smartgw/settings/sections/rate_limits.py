"""The `[rate_limits]` section of the settings."""

from typing import Annotated

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Count,
    NeedsRestart,
    PerMachine,
    Seconds,
    Section,
)

Requests = Annotated[Count, Field(le=1_000_000_000)]


class RateLimitsConfig(Section):
    """Rate limits per caller: an IPv4 address or an IPv6 /48."""

    requests: Requests = Field(
        default=600,
        description=(
            "Maximum requests per window from one caller to one app, unless the app sets its own "
            "limit. `smartgw init` and the demo set this to 6,000, because a page can load "
            "hundreds of files and many users may share an address."
        ),
    )
    unknown_hostname_requests: Requests = Field(
        default=100,
        description=(
            "Maximum number of malformed or unknown-hostname requests per caller in each window. "
            "A higher value allows faster hostname enumeration."
        ),
    )
    api_requests: Requests = Field(
        default=600,
        description="Maximum requests per window from one caller to the gateway's own `hostnames`.",
    )
    service_requests: Requests = Field(
        default=6000,
        description=(
            "Maximum API requests per window from one service to one gateway, from any address."
        ),
    )
    dns_queries: Requests = Field(
        default=120,
        description=(
            "Maximum DNS queries per window that one session can make through the API, from any "
            "address. Services are limited by `rate_limits.service_requests` instead."
        ),
    )
    dns_queries_per_day: Requests = Field(
        default=10_000,
        description="Maximum DNS queries per day (UTC) that one session can make through the API.",
    )
    window: Annotated[Seconds, Field(ge=1, le=3600)] = Field(
        default=60.0,
        description=(
            "Length of the sliding window in seconds, tracked with a resolution of 1/240 of its "
            "length. A longer window tolerates bursts, but rejected callers wait longer."
        ),
    )
    max_callers: PerMachine[NeedsRestart[Annotated[Count, Field(ge=1000)]]] = Field(
        default=200_000,
        description=(
            "Maximum number of callers that each process tracks individually per tenant; the "
            "limit across all tenants is twice this. Each caller uses 300 bytes to 1.3 KiB. "
            "During a flood, a tenant's additional callers share windows."
        ),
    )
