"""The `[processes]` section of the settings."""

from typing import Annotated

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Count,
    NeedsRestart,
    Seconds,
    Section,
    SocketPath,
    Wait,
)


class ProcessesConfig(Section):
    """Worker processes, graceful shutdown and zero-downtime upgrades."""

    workers: NeedsRestart[Annotated[Count, Field(le=256)]] = Field(
        default=1,
        description=(
            "Number of worker processes; one per core is usually best. Each worker has its own "
            "upstream connections and limits. A separate control process supervises them. More "
            "than one worker requires `redis.servers`."
        ),
    )
    handover_socket: NeedsRestart[SocketPath | None] = Field(
        default=None,
        examples=["/run/smartgw/handover.sock"],
        description=(
            "Unix socket over which a running gateway hands its listening sockets to a new "
            "`smartgw serve` with the same path, so that upgrades drop no connections. Only the "
            "gateway's user may have access to its directory."
        ),
    )
    shutdown_delay: Wait = Field(
        default=10.0,
        description=(
            "Seconds for which a stopping gateway reports not ready while still accepting "
            "connections, so that load balancers can remove it. Use 0 if there is no load "
            "balancer. A gateway that is listed in a `GATEWAYS` DNS record also waits for the "
            "record's TTL."
        ),
    )
    drain_timeout: Seconds = Field(
        default=5.0,
        description=(
            "Seconds that event streams have to finish after a stopping gateway has stopped "
            "accepting connections. The same goes for downloads and answers to writes, unless "
            "another gateway of the cluster is ready. WebSockets receive a close frame shortly "
            "before the timeout."
        ),
    )
    stream_drain_timeout: Wait = Field(
        default=300.0,
        description=(
            "Seconds that streams and other long requests have to finish when no restart is "
            "waiting for them: after a new process has taken over in an upgrade, and after "
            "`smartgw gateways drain`. It also limits how long a stopping gateway waits for other "
            "requests while another gateway is ready, so set your service manager's stop timeout "
            "above this plus `shutdown_delay`. Requests always get at least `drain_timeout`."
        ),
    )
