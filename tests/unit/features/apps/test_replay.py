"""Tests replaying access log entries against different rules."""

from __future__ import annotations

from typing import Any

from hypothesis import given

from smartgw.base.errors import Reason
from smartgw.features.apps.route_analysis import outcomes, past_outcome
from smartgw.proxy.app_rules import read
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.table import FoundRoute, RouteTable
from tests.support.rule_strategies import REQUESTS, ROUTES


@given(ROUTES, REQUESTS)
def test_the_real_route_is_among_those_told(
    routes: list[dict[str, Any]], asked: dict[str, Any]
) -> None:
    """15.8: logs omit headers and queries, so several routes may match."""
    named = [{"name": f"r{number}", **route} for number, route in enumerate(routes)]
    try:
        table = RouteTable("shop", read({"routes": named}))
    except RulesRefused:
        return  # the same match twice
    path, mark, _ = asked["target"].partition("?")
    line = {
        "method": asked["method"],
        "hostname": asked["host"],
        "uri": path + mark,
        "user_agent": None,
    }
    found = table.find(
        asked["method"].encode(),
        asked["host"].encode(),
        b"",
        asked["target"].encode(),
        [f"{name}: {value}".encode() for name, value in asked["headers"].items()],
    )
    real = found.route.name if isinstance(found, FoundRoute) else found.reason.value
    told = outcomes(table, line)
    assert real in told or real == Reason.ROUTE_METHOD_NOT_ALLOWED
    if not asked["headers"] and not mark:
        assert told[-1] == real


def test_what_was_refused_before_its_route_is_left_out() -> None:
    """15.8: such a request would be rejected again."""
    assert past_outcome({"route": None, "reason": "rate_limited"}) is None
    assert past_outcome({"route": None, "reason": "no_route"}) == "no_route"
    assert past_outcome({"route": "api", "reason": "upstream_reset"}) == "api"
    assert past_outcome({"route": None, "reason": None}) == ""
