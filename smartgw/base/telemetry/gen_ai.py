"""Metrics of model calls, after the OpenTelemetry GenAI semantic conventions (contract 14.22).

Names follow https://opentelemetry.io/docs/specs/semconv/gen-ai/gen-ai-metrics/.
"""

from collections.abc import Iterator, Mapping

from smartgw.base.telemetry.histogram import Histogram
from smartgw.base.telemetry.metrics import Family, Labels
from smartgw.base.telemetry.model_counts import ModelHistograms, ModelLabels


def gen_ai_families(totals: Mapping[ModelLabels, ModelHistograms]) -> Iterator[Family]:
    """Yield the metrics. They are a copy, so that rendering them may be interrupted."""
    durations: dict[Labels, float | Histogram] = {}
    first_tokens: dict[Labels, float | Histogram] = {}
    per_token: dict[Labels, float | Histogram] = {}
    tokens: dict[Labels, float | Histogram] = {}
    for key, series in totals.items():
        labels: Labels = (
            ("app", key.app_id),
            ("deployment", key.deployment),
            ("gen_ai_operation_name", key.operation),
            ("gen_ai_provider_name", key.provider),
            ("gen_ai_request_model", key.model),
        )
        error = (("error_type", key.error),) if key.error else ()
        _merge(durations, (*labels, *error), series.duration)
        _merge(first_tokens, labels, series.first_token)
        _merge(per_token, labels, series.per_token)
        _merge(tokens, (*labels, ("gen_ai_token_type", "input")), series.input)
        _merge(tokens, (*labels, ("gen_ai_token_type", "output")), series.output)
    for name, help_text, samples in (
        (
            "gen_ai_server_request_duration_seconds",
            "Time from the start of a model call to its last byte.",
            durations,
        ),
        (
            "gen_ai_server_time_to_first_token_seconds",
            "Time from the start of a successful streaming call to its first generated token.",
            first_tokens,
        ),
        (
            "gen_ai_server_time_per_output_token_seconds",
            "Time per output token after the first, for successful streaming calls.",
            per_token,
        ),
        (
            "gen_ai_client_token_usage",
            "Input and output tokens per call, as reported by the model server.",
            tokens,
        ),
    ):
        yield Family(name, help_text, "histogram", samples)


def _merge(samples: dict[Labels, float | Histogram], labels: Labels, part: Histogram) -> None:
    """Add a histogram to the sample with these labels, unless it is empty."""
    if not any(part.counts):
        return
    total = samples.setdefault(labels, Histogram(part.bounds))
    assert isinstance(total, Histogram)
    total.add(part)
