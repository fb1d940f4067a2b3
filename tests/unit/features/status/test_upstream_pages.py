"""Tests how much of its list of upstreams a gateway repeats in every report."""

from smartgw.control.health.heartbeat import UpstreamGroup
from smartgw.features.status.apps.upstreams import reported_page


def groups(count):
    return tuple(UpstreamGroup("healthy", names=(f"app{number}",)) for number in range(count))


def test_a_short_list_is_reported_whole():
    assert reported_page(groups(20), "d", can_be_fetched=True).groups == groups(20)


def test_a_long_list_is_left_to_queries():
    page = reported_page(groups(10_000), "d", can_be_fetched=True)
    assert (page.digest, page.total, page.groups) == ("d", 10_000, ())


def test_a_gateway_that_answers_no_queries_reports_what_fits():
    page = reported_page(groups(10_000), "d", can_be_fetched=False)
    assert 100 < len(page.groups) < page.total
