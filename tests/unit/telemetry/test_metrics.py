"""Tests the Prometheus text exposition format."""

import math

import pytest

from smartgw.telemetry.counters import Histogram
from smartgw.telemetry.metrics import Family, by_label, counter, gauge, render


def test_families_have_help_type_and_samples() -> None:
    """Prometheus metrics."""
    text = render(
        [
            counter("smartgw_requests_total", "Requests, whatever came of them.", 7),
            gauge("smartgw_ready", "Whether the gateway is ready.", True),
            by_label("smartgw_hosts", "Hosts by state.", "state", {"healthy": 2, "x": 0}, "gauge"),
        ]
    )
    assert text == (
        "# HELP smartgw_requests_total Requests, whatever came of them.\n"
        "# TYPE smartgw_requests_total counter\n"
        "smartgw_requests_total 7\n"
        "# HELP smartgw_ready Whether the gateway is ready.\n"
        "# TYPE smartgw_ready gauge\n"
        "smartgw_ready 1\n"
        "# HELP smartgw_hosts Hosts by state.\n"
        "# TYPE smartgw_hosts gauge\n"
        'smartgw_hosts{state="healthy"} 2\n'
        'smartgw_hosts{state="x"} 0\n'
    )


def test_a_histogram_is_cumulative_and_its_bounds_are_inclusive() -> None:
    """Each bucket counts values up to its bound, and the last bucket counts all values."""
    histogram = Histogram((0.5, 1.0))
    for value in (0.25, 0.5, 0.75, 8.0):
        histogram.observe(value)
    text = render([by_label("d_seconds", "D.", "kind", {"a": histogram}, "histogram")])
    assert text.splitlines()[2:] == [
        'd_seconds_bucket{kind="a",le="0.5"} 2',
        'd_seconds_bucket{kind="a",le="1.0"} 3',
        'd_seconds_bucket{kind="a",le="+Inf"} 4',
        'd_seconds_sum{kind="a"} 9.5',
        'd_seconds_count{kind="a"} 4',
    ]


def test_text_is_escaped() -> None:
    """Newlines and quotes in label values and help text are escaped."""
    text = render([by_label("m", 'back\\slash "and"\nline', "l", {'a"b\\c\nd': 1})])
    assert text.splitlines() == [
        '# HELP m back\\\\slash "and"\\nline',
        "# TYPE m counter",
        'm{l="a\\"b\\\\c\\nd"} 1',
    ]


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (1 << 70, str(1 << 70)), (0.1, "0.1"), (-math.inf, "-Inf"), (math.nan, "NaN")],
)
def test_numbers(value: float, text: str) -> None:
    """Numbers use the Prometheus format, and counters lose no precision."""
    assert render([gauge("m", "M.", value)]).splitlines()[-1] == f"m {text}"


@pytest.mark.parametrize(
    "families",
    [
        [counter("a-b", "", 1)],
        [counter("a", "", 1), counter("a", "", 2)],
        [by_label("a", "", "__name__", {"x": 1})],
        [Family("a", "", "histogram", {(): 1})],
        [Family("a", "", "counter", {(): Histogram()})],
    ],
)
def test_invalid_families_are_rejected(families: list[Family]) -> None:
    """A scrape never returns partially valid output."""
    with pytest.raises(ValueError, match=r"name|is a"):
        render(families)


@pytest.mark.parametrize("bounds", [(), (1.0, 1.0), (2.0, 1.0)])
def test_bounds_must_rise(bounds: tuple[float, ...]) -> None:
    """A histogram's buckets are ordered."""
    with pytest.raises(ValueError, match="must be strictly increasing"):
        Histogram(bounds)


def test_no_families_render_as_empty_text() -> None:
    """No families render as empty text."""
    assert render([]) == ""
