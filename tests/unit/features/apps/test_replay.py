"""Tests replaying access log entries against different rules."""

from typing import Any

from hypothesis import given

from smartgw.base.errors import Reason
from smartgw.features.apps.route_analysis import outcomes, past_outcome
from smartgw.proxy.app_rules import read
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.table import FoundRoute, RouteTable
from tests.support.routing.rule_strategies import REQUESTS, ROUTES


@given(ROUTES, REQUESTS)
def test_actual_route_is_among_the_candidates(
    routes: list[dict[str, Any]], request: dict[str, Any]
) -> None:
    """Logs omit headers and queries, so several routes may match."""
    named = [{"name": f"r{number}", **route} for number, route in enumerate(routes)]
    try:
        table = RouteTable("shop", read({"routes": named}))
    except RulesRefused:
        return  # the same match twice
    path, separator, _ = request["target"].partition("?")
    line = {
        "method": request["method"],
        "hostname": request["host"],
        "uri": path + separator,
        "user_agent": None,
    }
    found = table.find(
        request["method"].encode(),
        request["host"].encode(),
        b"",
        request["target"].encode(),
        [f"{name}: {value}".encode() for name, value in request["headers"].items()],
    )
    actual = found.route.name if isinstance(found, FoundRoute) else found.reason.value
    candidates = outcomes(table, line)
    assert actual in candidates or actual == Reason.ROUTE_METHOD_NOT_ALLOWED
    if not request["headers"] and not separator:
        assert candidates[-1] == actual


def test_requests_rejected_before_routing_are_skipped() -> None:
    """Replay skips requests that were rejected before routing."""
    assert past_outcome({"route": None, "reason": "rate_limited"}) is None
    assert past_outcome({"route": None, "reason": "no_route"}) == "no_route"
    assert past_outcome({"route": "api", "reason": "upstream_reset"}) == "api"
    assert past_outcome({"route": None, "reason": None}) == ""
