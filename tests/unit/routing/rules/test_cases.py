"""Runs the case files for rule validation and request routing."""

import json
from typing import Any

import pytest

from smartgw.features.apps.route_analysis import shadowed_routes
from smartgw.proxy.app_rules import read
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.table import FoundRoute, RouteTable
from smartgw.routing.rules.weights import upstreams_of
from tests.support.paths import DATA_DIR

CASES = DATA_DIR / "routes"


def lines(name: str) -> list[dict[str, Any]]:
    """Return the cases of a file."""
    return [json.loads(line) for line in (CASES / name).read_text().splitlines()]


def test_requests_get_their_route() -> None:
    """Each request gets its route, or the reason why it has none."""
    texts = json.loads((CASES / "tables.json").read_text())
    tables = {
        name: RouteTable("shop", read({k: v for k, v in table.items() if k != "app_id"}))
        for name, table in texts.items()
        if table["routes"]
    }
    mismatches = []
    for case in lines("requests.jsonl"):
        if case["table"] not in tables:
            continue
        found = tables[case["table"]].find(
            case["method"].encode(),
            case["host"].lower().partition(":")[0].removesuffix(".").encode(),
            case.get("sni", "").encode(),
            case["target"].encode(),
            [f"{name}: {value}".encode() for name, value in case.get("headers", ())],
        )
        if isinstance(found, FoundRoute):
            got = {"route": found.route.name}
        else:
            allow = {"allow": b", ".join(found.allow).decode()} if found.allow else {}
            got = {"reason": found.reason.value, **allow}
        expected = case["expect"]
        if got != {
            name: expected[name] for name in ("route", "reason", "allow") if name in expected
        }:
            mismatches.append((case, got))
    assert mismatches == []


@pytest.mark.parametrize(
    "case",
    [*lines("writes.jsonl")],
    ids=lambda case: case["at"] or "accepted",
)
def test_errors_report_their_location(case: dict[str, Any]) -> None:
    """Each error has a pointer and a fix, and shadowed routes are reported."""
    if case["at"] is None:
        assert shadowed_routes(RouteTable("shop", read(case["rules"]))) == case["hidden"]
        return
    with pytest.raises(RulesRefused) as refused:
        read(case["rules"])
    for error in refused.value.faults:
        assert error.pointer.startswith(case["at"])
        assert error.message


def test_callers_get_their_upstream() -> None:
    """Only the weights and the caller determine the upstream, so all gateways agree."""
    for case in lines("splits.jsonl"):
        weights = list(case["to"].items())
        order = upstreams_of(weights, case["app_id"], case["route"], case["caller"])
        assert order[0] == case["upstream"]
        assert sorted(order) == sorted(name for name, weight in weights if weight)
