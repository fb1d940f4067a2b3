"""Rendering our counters in the Prometheus text format."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from smartgw.telemetry.counters import Histogram
from smartgw.telemetry.exposition import render, render_in_batches
from smartgw.telemetry.metrics import Family, by_label, counter, gauge


def test_families_have_help_type_and_samples() -> None:
    text = render(
        [
            counter("smartgw_requests_total", "Requests.", 7),
            gauge("smartgw_ready", "Whether the gateway is ready.", True),
            by_label("smartgw_hosts", "Hosts by state.", "state", {"healthy": 2, "x": 0}, "gauge"),
            by_label("smartgw_errors_total", "Errors.", "reason", {}),
        ]
    )
    assert text.decode().splitlines() == [
        "# HELP smartgw_requests_total Requests.",
        "# TYPE smartgw_requests_total counter",
        "smartgw_requests_total 7.0",
        "# HELP smartgw_ready Whether the gateway is ready.",
        "# TYPE smartgw_ready gauge",
        "smartgw_ready 1.0",
        "# HELP smartgw_hosts Hosts by state.",
        "# TYPE smartgw_hosts gauge",
        'smartgw_hosts{state="healthy"} 2.0',
        'smartgw_hosts{state="x"} 0.0',
        "# HELP smartgw_errors_total Errors.",
        "# TYPE smartgw_errors_total counter",
    ]


def test_a_histogram_is_cumulative_and_its_bounds_are_inclusive() -> None:
    histogram = Histogram((0.5, 1.0))
    for value in (0.25, 0.5, 0.75, 8.0):
        histogram.observe(value)
    text = render([by_label("d_seconds", "D.", "kind", {"a": histogram}, "histogram")])
    assert text.decode().splitlines()[2:] == [
        'd_seconds_bucket{kind="a",le="0.5"} 2.0',
        'd_seconds_bucket{kind="a",le="1.0"} 3.0',
        'd_seconds_bucket{kind="a",le="+Inf"} 4.0',
        'd_seconds_count{kind="a"} 4.0',
        'd_seconds_sum{kind="a"} 9.5',
    ]


def test_a_large_family_is_rendered_in_short_batches_under_one_header() -> None:
    values = {f"app-{number}": number for number in range(1000)}
    batches = list(render_in_batches([by_label("m_total", "Two\nlines.", "app", values)]))
    assert max(batch.count(b"\n") for batch in batches) <= 200
    (family,) = text_string_to_metric_families(b"".join(batches).decode())
    assert family.documentation == "Two\nlines."
    assert [(sample.labels["app"], sample.value) for sample in family.samples] == [*values.items()]


def test_the_series_of_a_family_may_have_different_labels() -> None:
    series = [{"app": "a"}, {"app": "a", "error_type": 'a"b\\c\nd'}, {"app": "b"}]
    text = render([Family("m", "M.", "gauge", {tuple(labels.items()): 1 for labels in series})])
    (family,) = text_string_to_metric_families(text.decode())
    assert [sample.labels for sample in family.samples] == series


@pytest.mark.parametrize("bounds", [(), (1.0, 1.0), (2.0, 1.0)])
def test_bounds_must_rise(bounds: tuple[float, ...]) -> None:
    """A histogram's buckets are ordered."""
    with pytest.raises(ValueError, match="must be strictly increasing"):
        Histogram(bounds)
