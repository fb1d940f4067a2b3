"""Tests what the traffic feature tells rollouts."""

import time
from typing import cast

from smartgw.base.errors import Reason
from smartgw.control.context import Context
from smartgw.features.traffic.feature import TrafficFeature
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.api.fakes import FakeGateway, make_fake_api


def gateway_with(counts: TrafficCounts, *seconds_ago: int) -> Context:
    gateway = FakeGateway()
    make_fake_api(gateway)
    for seconds in seconds_ago:
        gateway.feature(TrafficFeature).recorder.add(counts, time.time() - seconds)
    return cast(Context, gateway)


async def test_a_rollouts_baseline_counts_routing_errors_but_no_other_client_errors() -> None:
    counts = TrafficCounts()
    for status in (200, 500):
        counts.count("shop", "host", status, 0.1, from_peer=True)
        counts.count("blog", "host", status, 0.1)
    for status, reason in ((404, Reason.NO_ROUTE), (401, Reason.UNAUTHORIZED)):
        counts.count("shop", "", status, 0.1, answered=False)
        counts.count_error("shop", reason)
    context = gateway_with(counts, 900, 300, 20, 0)
    assert context.extensions.recent_traffic({"shop"}, 600) == (12, 6)
    assert context.extensions.recent_traffic(None, 600) == (18, 9)
