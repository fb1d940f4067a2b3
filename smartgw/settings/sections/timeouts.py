"""The `[timeouts]` section of the settings."""

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Seconds,
    Section,
)


class TimeoutsConfig(Section):
    """Timeouts in seconds."""

    request_headers: Seconds = Field(
        default=10.0,
        description=(
            "Time allowed to receive the request line and headers. A lower value disconnects "
            "slow clients sooner; a higher value tolerates poor mobile networks."
        ),
    )
    request_body_idle: Seconds = Field(
        default=30.0,
        description=(
            "Idle timeout while receiving a request body. It does not limit the total upload time."
        ),
    )
    keepalive: Seconds = Field(
        default=75.0,
        description=(
            "Idle timeout for client connections. Keep it above the idle timeout of any load "
            "balancer in front of the gateway."
        ),
    )
    response_headers: Seconds = Field(
        default=60.0,
        description=(
            "Time allowed for an app to send response headers, across all attempts. Override it "
            "per app with `smartgw apps set APP --timeout SECONDS`."
        ),
    )
    response_body_idle: Seconds = Field(
        default=60.0,
        description=(
            "Idle timeout while receiving a response body. Event streams must send data or a "
            "comment more often than this."
        ),
    )
    websocket_idle: Seconds = Field(
        default=600.0,
        description="Idle timeout for WebSocket connections.",
    )
