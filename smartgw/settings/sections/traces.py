"""The `[traces]` section of the settings."""

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    CollectorUrl,
    Section,
)


class TracesConfig(Section):
    """OpenTelemetry request tracing. Disabled by default."""

    url: CollectorUrl | None = Field(
        default=None,
        examples=["http://127.0.0.1:4318/v1/traces"],
        description=(
            "The collector's OTLP/HTTP endpoint. Spans include hostnames and paths but not query "
            "strings. The variable `OTEL_EXPORTER_OTLP_ENDPOINT` overrides it on one machine. If "
            "neither is set, `traceparent` is forwarded unchanged."
        ),
    )
    sample_rate: float = Field(
        default=0.01,
        ge=0,
        le=1,
        allow_inf_nan=False,
        description=(
            "Fraction of requests without a valid `traceparent` header to trace. Other requests "
            "follow that header's sampled flag."
        ),
    )
