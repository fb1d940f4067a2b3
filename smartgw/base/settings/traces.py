"""The settings of traces (17.27)."""

from pydantic import Field

from smartgw.base.settings.values import CollectorUrl, Section


class TracesConfig(Section):
    """Traces of requests for a collector of OpenTelemetry. Off by default."""

    url: CollectorUrl | None = Field(
        default=None,
        examples=["http://127.0.0.1:4318/v1/traces"],
        description="Where the collector takes OTLP over HTTP. It gets hostnames and paths without "
        "queries. Without it, `traceparent` passes unchanged.",
    )
    share: float = Field(
        default=0.01,
        ge=0,
        le=1,
        allow_inf_nan=False,
        description="Share of the requests without a valid `traceparent` that are traced. Others "
        "are traced if theirs says so.",
    )
