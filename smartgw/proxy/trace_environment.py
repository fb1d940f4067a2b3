"""Interprets the standard `OTEL_*` variables that the OpenTelemetry SDK leaves to its caller.

See https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/.
"""

import re
from collections.abc import Mapping
from typing import Final

_SUPPORTED: Final = re.compile(
    r"OTEL_(SDK_DISABLED|SERVICE_NAME|RESOURCE_ATTRIBUTES"
    r"|BSP_(SCHEDULE_DELAY|MAX_QUEUE_SIZE|MAX_EXPORT_BATCH_SIZE)"
    r"|EXPORTER_OTLP_(TRACES_)?"
    r"(ENDPOINT|HEADERS|CERTIFICATE|CLIENT_CERTIFICATE|CLIENT_KEY|COMPRESSION|TIMEOUT))"
)
_FIXED_VALUES: Final = {
    "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
    "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf",
    "OTEL_PROPAGATORS": "tracecontext",
    "OTEL_TRACES_EXPORTER": "otlp",
    "OTEL_METRICS_EXPORTER": "none",
    "OTEL_LOGS_EXPORTER": "none",
}
"""What the gateway does, whatever these variables say."""


def collector_url(configured: str | None, environment: Mapping[str, str]) -> str | None:
    """Return the URL that traces are exported to, or None if tracing is off.

    The environment overrides `configured`, the shared `traces.url`, so that a machine can ensure
    that its credentials go only to the collector that they are for.
    """
    if (
        environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
        or environment.get("OTEL_TRACES_EXPORTER", "").strip().lower() == "none"
    ):
        return None
    if url := environment.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"):
        return url
    if base := environment.get("OTEL_EXPORTER_OTLP_ENDPOINT"):
        return f"{base.removesuffix('/')}/v1/traces"
    return configured


def ignored_variables(environment: Mapping[str, str]) -> list[str]:
    """Return a warning for each `OTEL_*` variable that has no effect. None contains a value."""
    warnings = []
    for name, value in sorted(environment.items()):
        if not name.startswith("OTEL_") or not value or _SUPPORTED.fullmatch(name):
            continue
        if name in _FIXED_VALUES:
            if value.strip().lower() != _FIXED_VALUES[name]:
                warnings.append(f'ignoring {name}: only "{_FIXED_VALUES[name]}" is supported')
        elif name.startswith("OTEL_TRACES_SAMPLER"):
            warnings.append(f"ignoring {name}: set traces.sample_rate instead")
        else:
            warnings.append(f"ignoring {name}: the gateway does not support it")
    return warnings
