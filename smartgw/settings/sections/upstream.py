"""The `[upstream]` section of the settings."""

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Count,
    PemCertificates,
    Seconds,
    Section,
)


class UpstreamConfig(Section):
    """Connections to hosts."""

    connect_timeout: Seconds = Field(
        default=1.0,
        description=(
            "Connect timeout in seconds. A higher value tolerates slow networks but delays "
            "failover to another host."
        ),
    )
    challenge_timeout: Seconds = Field(
        default=2.0,
        description="Identity challenge timeout in seconds. A higher value tolerates busy hosts, "
        "but delays the first request on a connection.",
    )
    probe_after: Seconds = Field(
        default=2.0,
        description=(
            "Seconds without a response before a host or peer is probed on a separate "
            "connection. If the probe gets no response within `challenge_timeout`, read requests "
            "are sent elsewhere. A higher value sends fewer probes but leaves clients waiting "
            "longer on a frozen host. Capped at a quarter of `timeouts.response_headers`."
        ),
    )
    idle_timeout: Seconds = Field(
        default=60.0,
        description=(
            "Seconds before an idle connection is closed. A higher value means fewer challenges. "
            "Keep it below the hosts' keep-alive timeout."
        ),
    )
    max_connections_per_host: Count = Field(
        default=512,
        description=(
            "Maximum number of connections to one host or peer gateway. Additional requests are "
            "queued fairly across apps. WebSockets and other long-lived streams do not count."
        ),
    )
    restart_timeout: float = Field(
        default=10.0,
        ge=0,
        le=300,
        description=(
            "Seconds for which requests that nothing else can serve wait for a restarting app or "
            "host. While an app moves, its writes wait 10 seconds longer, which covers the move "
            "itself. For a busy app, they wait as long as its timeout allows. "
            "With 0, requests wait only for a tunnel that is reconnecting."
        ),
    )
    url_check_interval: Seconds = Field(
        default=10.0,
        description="Seconds between health checks of an upstream URL in an app's rules.",
    )
    url_ejection_time: Seconds = Field(
        default=10.0,
        description=(
            "Seconds for which an upstream URL in an app's rules receives no traffic after "
            "failing to respond to five consecutive requests."
        ),
    )
    tls_ca: PemCertificates | None = Field(
        default=None,
        examples=["@ca.pem"],
        description=(
            "PEM text of the CA certificates for verifying `https` hosts. Defaults to the "
            "system trust store."
        ),
    )
