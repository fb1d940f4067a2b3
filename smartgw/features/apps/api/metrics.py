"""The per-app metrics endpoint (contract 17.24)."""

import asyncio
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Final

from aiohttp import web

from smartgw.base.telemetry import metrics
from smartgw.base.telemetry.counters import Histogram
from smartgw.base.telemetry.metrics import Family, Labels
from smartgw.base.telemetry.model_counts import ModelHistograms, ModelLabels
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    ResponseSpec,
    endpoint,
)
from smartgw.features.apps.app_counts import AppCounts, AppTotals, CallLabels

LINES_AT_ONCE: Final = 500


class AppMetricsApi(Endpoints, tag="health"):
    """Renders the metrics in batches so that the event loop is not blocked."""

    def __init__(self, counts: AppCounts) -> None:
        self._counts = counts

    @endpoint(
        "GET",
        "/metrics/apps",
        ResponseSpec(200, "The metrics."),
        media_type="text/plain",
        internal=True,
    )
    async def app_metrics(self, call: Call) -> web.Response:
        """Get per-app metrics.

        Returns Prometheus metrics for the first 1,000 registered apps. Counting starts at the first
        scrape.
        """
        apps = self._counts
        lines = []
        families = chain(
            app_families(apps.read()),
            call_families(*apps.read_calls()),
            gen_ai_families(apps.models.series),
        )
        for number, line in enumerate(metrics.lines(families), 1):
            lines.append(f"{line}\n")
            if number % LINES_AT_ONCE == 0:
                await asyncio.sleep(0)
        return web.Response(
            body="".join(lines).encode("utf-8"), headers={"Content-Type": metrics.CONTENT_TYPE}
        )


_APP_BOUNDS: Final = tuple(4**step / 1000 for step in range(8))
"""Histogram bucket bounds in seconds. The list is short because every app gets every bucket."""


def app_families(apps: Mapping[str, AppTotals]) -> Iterator[Family]:
    """Yield the metrics by app (contract 17.24)."""
    yield Family(
        "smartgw_app_requests_total",
        "Finished requests for an app by class of status; 0xx: the client disconnected.",
        "counter",
        {
            (("app", app_id), ("class", f"{digit}xx")): count
            for app_id, app in apps.items()
            for digit, count in enumerate(app.requests.statuses)
            if count
        },
    )
    yield Family(
        "smartgw_app_errors_total",
        "Error responses of the gateway itself to requests for an app.",
        "counter",
        {
            (("app", app_id), ("reason", reason)): count
            for app_id, app in apps.items()
            for reason, count in app.errors.items()
        },
    )
    yield Family(
        "smartgw_upstream_requests_total",
        "Finished requests for an app by route and upstream, and for a catalog by model and "
        "deployment.",
        "counter",
        {
            (("app", app_id), ("route", route), ("upstream", upstream)): count
            for app_id, app in apps.items()
            for (route, upstream), count in app.upstreams.items()
        },
    )
    yield Family(
        "smartgw_app_duration_seconds",
        "Duration of requests that hosts of this cluster answered.",
        "histogram",
        {(("app", app_id),): _durations(app) for app_id, app in apps.items()},
    )


def call_families(
    requests: Mapping[CallLabels, int], units: Mapping[CallLabels, int]
) -> Iterator[Family]:
    """Yield the metrics by app and caller (contract 14.22)."""
    for name, help_text, counts in (
        (
            "requests",
            "Requests by caller, for apps that ask for callers or have budgets.",
            requests,
        ),
        ("units", "Units that these requests cost.", units),
    ):
        samples: dict[Labels, float | Histogram] = {
            (("app", app_id), ("caller", caller), ("status", str(status))): count
            for (app_id, caller, status), count in counts.items()
        }
        yield Family(f"smartgw_caller_{name}_total", help_text, "counter", samples)


def _durations(app: AppTotals) -> Histogram:
    made = Histogram(_APP_BOUNDS)
    made.total = app.requests.seconds
    for bucket, count in app.requests.times.items():
        # A source bucket holds durations below sqrt(2**bucket) ms, and a target bound is 4**step
        # ms.
        made.counts[min(-(-bucket // 4), len(_APP_BOUNDS))] += count
    return made


def gen_ai_families(totals: Mapping[ModelLabels, ModelHistograms]) -> Iterator[Family]:
    """Yield a snapshot of the model call metrics, which is safe to render in batches (14.22).

    Names follow https://opentelemetry.io/docs/specs/semconv/gen-ai/gen-ai-metrics/.
    """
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
