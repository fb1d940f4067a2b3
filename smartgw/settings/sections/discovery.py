"""The `[discovery]` section of the settings."""

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Count,
    Seconds,
    Section,
)


class DiscoveryConfig(Section):
    """Host discovery and liveness."""

    heartbeat_interval: Seconds = Field(
        default=5.0,
        description=(
            "Expected seconds between the heartbeats of direct hosts. This does not change how "
            "often hosts send them, which is every 5 seconds by default, so a lower value can "
            "remove healthy hosts. A starting gateway may wait this long before it is ready."
        ),
    )
    max_missed_heartbeats: Count = Field(
        default=3,
        description=(
            "Number of missed heartbeats after which a host is marked unhealthy. A lower value "
            "reacts sooner, but a lost message may then remove a healthy host."
        ),
    )
    unhealthy_ttl: Seconds = Field(
        default=300.0,
        description=(
            "Seconds that an unhealthy host stays in the status output. The host receives no "
            "traffic during this time."
        ),
    )
    reverify_interval: Seconds = Field(
        default=60.0,
        description=(
            "Seconds between identity challenges to a healthy host. A lower value detects a lost "
            "key sooner, but each challenge costs a signature."
        ),
    )
    max_clock_skew: Seconds = Field(
        default=30.0,
        description=(
            "Maximum difference in seconds between a message's timestamp and the gateway's "
            "clock. A higher value tolerates inaccurate clocks but widens the replay window."
        ),
    )
    max_hosts: Count = Field(
        default=50_000,
        description=("Maximum number of direct hosts and containers. Each takes about 2 KiB."),
    )
