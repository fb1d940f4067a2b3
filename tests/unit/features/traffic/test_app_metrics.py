"""`/metrics/apps` counts requests by app."""

from smartgw.base.errors import Reason
from smartgw.features.traffic.api.metrics import app_families
from smartgw.features.traffic.app_counts import MAX_APPS, AppCounts
from smartgw.telemetry.exposition import render
from smartgw.telemetry.traffic_counts import OTHER, TrafficCounts


def make_counts(*app_ids: str) -> TrafficCounts:
    """Record one fast response and one gateway error for each app."""
    counts = TrafficCounts()
    for app_id in app_ids:
        counts.count(app_id, "shop-1", 204, 0.003)
        counts.count(app_id, "", 503, 0.1)
        counts.count_error(app_id, Reason.NO_UPSTREAM)
        counts.count_upstream(app_id, "llama-3", "canary")
    return counts


def test_registered_apps_have_their_own_series() -> None:
    """Unregistered apps share one series. Counting starts at the first scrape."""
    apps, registered = AppCounts(), {"shop", "blog"}
    apps.add(make_counts("shop"), registered.__contains__)
    assert "shop" not in render(app_families(apps.read())).decode()
    for _ in range(2):
        apps.add(make_counts("shop", "x", "y"), registered.__contains__)
    text = render(app_families(apps.read())).decode()
    assert 'smartgw_app_requests_total{app="shop",status_class="2xx"} 2.0\n' in text
    assert 'smartgw_app_requests_total{app="(other)",status_class="5xx"} 4.0\n' in text
    assert 'smartgw_app_errors_total{app="shop",reason="no_upstream"} 2.0\n' in text
    expected_line = (
        'smartgw_upstream_requests_total{app="shop",route="llama-3",upstream="canary"} 2.0\n'
    )
    assert expected_line in text
    assert text.count("smartgw_upstream_requests_total{") == 1
    assert 'smartgw_app_request_duration_seconds_bucket{app="shop",le="0.001"} 0.0\n' in text
    assert 'smartgw_app_request_duration_seconds_bucket{app="shop",le="0.004"} 2.0\n' in text
    assert 'smartgw_app_request_duration_seconds_sum{app="shop"} 0.006\n' in text
    registered.remove("shop")
    apps.add(make_counts("blog"), registered.__contains__)
    text = render(app_families(apps.read())).decode()
    assert 'app="shop"' not in text
    assert 'app="blog"' in text


def test_at_most_a_thousand_apps_have_series() -> None:
    """Apps beyond the first 1,000 share a label, which bounds cardinality
    (linkerd2 2922).
    """
    apps = AppCounts()
    apps.read()
    for first in range(0, MAX_APPS + 100, 100):
        apps.add(make_counts(*map(str, range(first, first + 100))), lambda _: True)
    requests, *_ = app_families(apps.read())
    assert len({labels[0][1] for labels in requests.samples}) == MAX_APPS + 1
    assert requests.samples[("app", OTHER), ("status_class", "2xx")] == 100
