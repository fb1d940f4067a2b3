"""Literal values, `implicit_head`, `split` and status upstreams."""

from collections import Counter
from typing import Any

import pytest

from smartgw.proxy.app_rules import read
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.table import FoundRoute, RouteTable
from smartgw.routing.rules.weights import POINT_BITS, upstreams_at


def route(**fields: object) -> dict[str, Any]:
    return {"routes": [{"name": "a", **fields}]}


def matches(match: object, method: str = "GET", target: str = "/", header: str = "A: b") -> bool:
    table = RouteTable("shop", read(route(match=[match])))
    found = table.find(method.encode(), b"shop.test", b"", target.encode(), [header.encode()])
    return isinstance(found, FoundRoute)


def test_an_exact_value_is_not_a_pattern() -> None:
    accept = {"headers": {"Accept": {"exact": "*/*"}}}
    assert matches(accept, header="Accept: */*")
    assert not matches(accept, header="Accept: text/html")
    assert matches({"query": {"q": {"exact": ".*"}}}, target="/?q=.*")


def test_get_includes_head_unless_turned_off() -> None:
    assert matches({"methods": ["GET"]}, "HEAD")
    assert matches({"methods": ["GET"], "implicit_head": False}, "GET")
    assert not matches({"methods": ["GET"], "implicit_head": False}, "HEAD")
    assert matches({"methods": ["GET", "HEAD"], "implicit_head": False}, "HEAD")


def test_points_are_divided_by_weight() -> None:
    to = [("a", 3), ("none", 0), ("b", 1)]
    points = range(0, 1 << POINT_BITS, 1 << POINT_BITS - 8)
    assert Counter(upstreams_at(to, point) for point in points) == {("a", "b"): 192, ("b", "a"): 64}


@pytest.mark.parametrize(
    ("rules", "pointer"),
    [
        (route(split="random"), "/routes/0/split"),
        (route(split=["requests"]), "/routes/0/split"),
        (route(implicit_head=False), "/routes/0/implicit_head"),
        (route(match=[{"query": {"q": {}}}]), "/routes/0/match/0/query/q/exact"),
        (route(match=[{"query": {"q": {"exact": "", "x": 1}}}]), "/routes/0/match/0/query/q/x"),
        (route(match=[{"headers": {"A": {"exact": "a\nb"}}}]), "/routes/0/match/0/headers/A"),
        ({"upstreams": {"ok": {"status": 200}}}, "/upstreams/ok/status"),
        ({"upstreams": {"two": {"status": 500, "app": "a"}}}, "/upstreams/two"),
    ],
)
def test_invalid_options_are_rejected(rules: object, pointer: str) -> None:
    with pytest.raises(RulesRefused) as refused:
        read(rules)
    assert [fault.pointer for fault in refused.value.faults] == [pointer]
