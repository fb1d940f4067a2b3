"""The settings of processes and logs (contract 11.1, 11.3)."""

from typing import Annotated, Literal

from pydantic import Field

from smartgw.base.settings.values import (
    Access,
    AuditSink,
    Count,
    NeedsRestart,
    Seconds,
    Section,
    SocketPath,
    Wait,
)


class LogConfig(Section):
    """The logs of requests, changes and the gateway itself."""

    access: NeedsRestart[Access] = Field(
        default="stdout",
        description='Destination of the access log, with one JSON line for each request: "stdout" '
        '(or "-"), "off", or an absolute path. If the disk is slow, lines are dropped and counted.',
    )
    audit: NeedsRestart[AuditSink] = Field(
        default="stderr",
        description="Destination of the audit log, with one JSON line for each change through the "
        'API: "stderr", "stdout", "off", or an absolute path. A change waits for its line, at most'
        " two seconds. Lines that cannot be written are counted.",
    )
    level: Literal["debug", "info", "warning", "error"] = Field(
        default="info",
        description='Level of the gateway\'s log on stderr. "debug" is for diagnosis, because it '
        "costs time for every message of the bus.",
    )


class ProcessesConfig(Section):
    """The worker processes, and the upgrade to a new generation."""

    workers: NeedsRestart[Annotated[Count, Field(le=256)]] = Field(
        default=1,
        description="Number of processes that carry traffic. One for each core is usually best. "
        "Each has its own connections to hosts and its own limits. With more than one, a further "
        "process controls them.",
    )
    handover: NeedsRestart[SocketPath | None] = Field(
        default=None,
        examples=["/run/smartgw/handover.sock"],
        description="Unix socket at which a running gateway passes its listening sockets to the "
        "next `smartgw serve` with the same path. So an upgrade loses no connection. Off by "
        "default. Only the gateway's user may have access to its folder.",
    )
    unready_wait: Wait = Field(
        default=10.0,
        description="Seconds for which a stopping gateway reports not ready before it refuses "
        "connections, so that load balancers notice. Use 0 without a load balancer.",
    )
    drain: Seconds = Field(
        default=20.0,
        description="Seconds for requests in progress after the gateway has stopped accepting "
        "connections. WebSockets get a close frame shortly before the end.",
    )
    drain_streams: Wait = Field(
        default=300.0,
        description="Seconds for calls of models, and for responses that have begun, such as event "
        "streams. They count from the same moment as `drain`. With 0 these have `drain` too. Let "
        "your service manager wait longer than this and `unready_wait` together.",
    )
