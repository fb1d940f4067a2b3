"""How the standard `OTEL_*` variables relate to the `[traces]` settings."""

import pytest

from smartgw.proxy.trace_environment import collector_url, ignored_variables

SHARED = "http://shared/v1/traces"
BASE = {"OTEL_EXPORTER_OTLP_ENDPOINT": "https://base/otlp/"}


@pytest.mark.parametrize(
    ("configured", "environment", "expected"),
    [
        (None, {"OTEL_SERVICE_NAME": "edge"}, None),
        (SHARED, {"OTEL_EXPORTER_OTLP_ENDPOINT": "", "OTEL_SDK_DISABLED": "false"}, SHARED),
        (None, BASE, "https://base/otlp/v1/traces"),
        (SHARED, BASE, "https://base/otlp/v1/traces"),
        (SHARED, BASE | {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://exact"}, "http://exact"),
        (SHARED, BASE | {"OTEL_SDK_DISABLED": "TRUE"}, None),
        (SHARED, BASE | {"OTEL_TRACES_EXPORTER": "none"}, None),
    ],
)
def test_collector_url(
    configured: str | None, environment: dict[str, str], expected: str | None
) -> None:
    assert collector_url(configured, environment) == expected


def test_variables_without_an_effect_are_reported() -> None:
    environment = BASE | {
        "HOME": "/",
        "OTEL_EXPORTER_OTLP_METRICS_HEADERS": "key=s3cret",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc",
        "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf",
        "OTEL_PROPAGATORS": "",
        "OTEL_TRACES_SAMPLER_ARG": "0.5",
    }
    assert ignored_variables(environment) == [
        "ignoring OTEL_EXPORTER_OTLP_METRICS_HEADERS: the gateway does not support it",
        'ignoring OTEL_EXPORTER_OTLP_PROTOCOL: only "http/protobuf" is supported',
        "ignoring OTEL_TRACES_SAMPLER_ARG: set traces.sample_rate instead",
    ]
