"""Compares the route table with a reference implementation that tries every match."""

import random
import re
from dataclasses import replace
from functools import cmp_to_key
from itertools import product
from typing import Any
from urllib.parse import unquote_to_bytes

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.errors import Reason
from smartgw.proxy import app_rules
from smartgw.proxy.app_rules import read
from smartgw.routing.app_config import AppConfig
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.paths import decoded
from smartgw.routing.rules.table import FoundRoute, RouteMiss, RouteTable
from smartgw.routing.table import AppUpdate
from tests.support.clients import lax_paths
from tests.support.routing.rule_strategies import REQUESTS, ROUTES


def optional_of(*values: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for one of the values, or none."""
    return st.sampled_from(values)


Row = tuple[dict[str, Any], int, dict[str, Any], str]


def matches_request(match: dict[str, Any], host: str, request: dict[str, Any]) -> bool:
    """Evaluate a match with regular expressions, ignoring the method."""
    path, _, query = request["target"].partition("?")
    segments = [unquote_to_bytes(part).decode() for part in path[1:].split("/")]
    kind = "path" if "path" in match else "prefix"
    pattern = match[kind][1:].split("/")
    if kind == "prefix" and not pattern[-1]:
        pattern.pop()
    if len(pattern) != len(segments) if kind == "path" else len(pattern) > len(segments):
        return False
    for pattern_segment, segment in zip(pattern, segments, strict=False):
        if not re.fullmatch(re.sub(r"\{.\}", ".+", pattern_segment), segment, re.DOTALL):
            return False
    if host and not re.fullmatch(host.replace(".", r"\.").replace("*", ".+"), request["host"]):
        return False
    pairs = dict(pair.split("=") for pair in query.split("&") if pair)
    for required, actual in (
        (match.get("headers", {}), request["headers"]),
        (match.get("query", {}), pairs),
    ):
        for name, value in required.items():
            if (value is None) != (name not in actual):
                return False
            if value is not None and not re.fullmatch(value.replace("*", ".*"), actual[name]):
                return False
    return True


def compare_matches(first: Row, other: Row) -> int:
    """Compare the precedence of two matches for the same request, as in 15.5."""
    if first[0]["priority"] != other[0]["priority"]:
        return int(other[0]["priority"] - first[0]["priority"])
    for first_rank, second_rank in zip(ranks(first[2]), ranks(other[2]), strict=False):
        if first_rank != second_rank:
            return first_rank - second_rank
    for rank in (
        lambda row: 1_000 if not row[3] else 500 - len(row[3]) if "*" in row[3] else 0,
        lambda row: -len(row[2].get("headers", ())),
        lambda row: -len(row[2].get("query", ())),
        lambda row: "methods" not in row[2],
        lambda row: row[1],
    ):
        if rank(first) != rank(other):
            return int(rank(first) - rank(other))
    return 0


def ranks(match: dict[str, Any]) -> list[int]:
    """Rank each segment: literals come first, then variables, then the end of the pattern."""
    kind = "path" if "path" in match else "prefix"
    parts = match[kind][1:].split("/")
    if kind == "prefix" and not parts[-1]:
        parts.pop()
    found = [100 - len(re.sub(r"\{.\}", "", part)) if "{" in part else 0 for part in parts]
    return [*found, 200 if kind == "path" else 300]


def reference_lookup(
    routes: list[dict[str, Any]], request: dict[str, Any]
) -> tuple[Row | None, tuple[str, ...]]:
    """Try every match of every route. Return the winner, or the allowed methods."""
    matching: list[Row] = []
    for number, route in enumerate(routes):
        for match in route["match"]:
            for host in match.get("hostnames", [""]):
                if matches_request(match, host, request):
                    matching.append((route, number, match, host))
    allowed: set[str] = set()
    accepted = []
    for row in matching:
        methods = set(row[2].get("methods", ()))
        methods |= {"HEAD"} if "GET" in methods else set()
        allowed |= methods
        if not methods or request["method"] in methods:
            accepted.append(row)
    if accepted:
        return min(accepted, key=cmp_to_key(compare_matches)), ()
    return None, tuple(sorted(allowed))


def table_lookup(table: RouteTable, request: dict[str, Any]) -> tuple[str | None, tuple[str, ...]]:
    """Return the name of the route that the table finds, or the allowed methods."""
    result = table.find(
        request["method"].encode(),
        request["host"].encode(),
        b"",
        request["target"].encode(),
        [f"{name}: {value}".encode() for name, value in request["headers"].items()],
    )
    if isinstance(result, FoundRoute):
        return result.route.name, ()
    return None, tuple(method.decode() for method in result.allow)


@given(ROUTES, st.lists(REQUESTS, min_size=10, max_size=10), st.randoms())
def test_table_agrees_with_the_reference(
    routes: list[dict[str, Any]], requests: list[dict[str, Any]], rng: random.Random
) -> None:
    """The table matches the reference, regardless of route order except for ties."""
    named = [{"name": f"r{number}", **route} for number, route in enumerate(routes)]
    orders = named, rng.sample(named, len(named))
    try:
        tables = [RouteTable("shop", read({"routes": order})) for order in orders]
    except RulesRefused:
        return  # the same match twice
    for request in requests:
        winners = []
        for order, table in zip(orders, tables, strict=True):
            row, allow = reference_lookup(order, request)
            assert table_lookup(table, request) == (row and row[0]["name"], allow)
            winners += [(row[0], 0, row[2], row[3])] if row else []
        if winners and winners[0][0] is not winners[1][0]:
            assert compare_matches(winners[0], winners[1]) == 0


GUARDED_TABLE = RouteTable("shop", read(lax_paths.RULES))


def test_no_spelling_bypasses_a_guard() -> None:
    """Any path a lenient host reads as guarded is guarded or rejected."""
    rng = random.Random(7)
    guarded = 0
    for _ in range(2_000):
        path = lax_paths.respell(rng.choice(lax_paths.GUARDED), rng).encode()
        found = GUARDED_TABLE.find(b"GET", b"shop.example", b"", path, [])
        if lax_paths.is_guarded(path):
            guarded += 1
            assert found == RouteMiss(Reason.AMBIGUOUS_PATH) or (
                isinstance(found, FoundRoute) and found.route.plugins
            ), path
    assert guarded > 1_000


def test_plain_paths_pass() -> None:
    """Paths that no host could read as guarded are served."""
    rng = random.Random(7)
    for _ in range(500):
        path = lax_paths.plain(rng).encode()
        found = GUARDED_TABLE.find(b"GET", b"shop.example", b"", path, [])
        assert isinstance(found, FoundRoute), path


def test_path_with_too_many_interpretations_is_rejected() -> None:
    """The time spent analyzing a path is bounded."""
    path = "/%" + "25" * 1_000 + "41"
    found = GUARDED_TABLE.find(b"GET", b"shop.example", b"", path.encode(), [])
    assert found == RouteMiss(Reason.AMBIGUOUS_PATH)


def test_a_literal_path_with_dots_is_not_rewritten() -> None:
    """Hosts with literal paths receive dot segments unless the path is rewritten."""
    routes = [
        {"name": "plain", "match": [{"prefix": "/a"}]},
        {"name": "strip", "match": [{"prefix": "/b"}], "strip_path": True},
    ]
    table = RouteTable("shop", read({"routes": routes, "literal_paths": True}))
    assert isinstance(table.find(b"GET", b"x", b"", b"/a/../c", []), FoundRoute)
    assert table.find(b"GET", b"x", b"", b"/b/../c", []) == RouteMiss(Reason.AMBIGUOUS_PATH)
    assert isinstance(table.find(b"GET", b"x", b"", b"/b/c", []), FoundRoute)


def test_a_request_with_too_many_values_is_refused() -> None:
    """Pattern matching per request is bounded so that it cannot block others."""
    routes = [{"name": f"r{n}", "match": [{"cookies": {"id": f"*{n}-*"}}]} for n in range(1_000)]
    table = RouteTable("shop", read({"routes": routes}))
    few, many = (b"Cookie: " + b"; ".join(b"id=%d" % n for n in range(n)) for n in (20, 1_000))
    assert table.find(b"GET", b"x", b"", b"/", [few]) == RouteMiss(Reason.NO_ROUTE)
    assert table.find(b"GET", b"x", b"", b"/", [many]) == RouteMiss(Reason.HEADERS_TOO_LARGE)


def test_unreadable_rules_reject_all_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """An app with unreadable rules rejects all requests, and other apps are unaffected."""
    update = AppUpdate("shop", None, (), AppConfig(), b'{"plugins": []}')
    tables = [
        app_rules.with_compiled_rules(replace(update, rules=rules)).config.rules
        for rules in (b"", b"{}")
    ]
    monkeypatch.setattr(app_rules, "read", lambda _: 1 // 0)
    tables.append(app_rules.with_compiled_rules(update).config.rules)
    assert [table and table.readable for table in tables] == [False, True, False]


def test_headers_match_as_apps_read_them() -> None:
    """`X_Staff` cannot bypass a route, because CGI and WSGI read it as `X-Staff`."""
    staff = {
        "name": "staff",
        "match": [{"headers": {"X-Staff": "1"}}],
        "plugins": [lax_paths.GUARD],
    }
    table = RouteTable("shop", read({"routes": [staff, {"name": "all"}]}))
    for name in (b"x-staff", b"X_Staff"):
        found = table.find(b"GET", b"x", b"", b"/", [name + b": 1"])
        assert isinstance(found, FoundRoute)
        assert found.route.name == "staff"


def test_errors_suggest_the_fix() -> None:
    """Each common mistake produces one error with a working fix."""
    for route, pointer, fix in (
        ({"path": "/a"}, "path", 'use match: [{"path": ...}]'),
        ({"match": {"path": "/a"}}, "match", 'use [{"path": "/a"}]'),
        ({"match": [{"path": ["/a"]}]}, "match/0/path", "expected a string"),
        ({"match": [{"query": "a=1"}]}, "match/0/query", "use {"),
        ({"to": ["hosts"]}, "to", "use an upstream"),
        ({"to": {"hosts": "95 %"}}, "to/hosts", "expected a number"),
    ):
        with pytest.raises(RulesRefused) as refused:
            read({"routes": [{"name": "a", **route}]})
        (error,) = refused.value.faults
        assert error.pointer == f"/routes/0/{pointer}"
        assert fix in error.message


def guarded_table(match: dict[str, Any], **options: Any) -> RouteTable:
    """Return a table that guards one match and leaves all other requests open."""
    closed = {"name": "closed", "match": [match], "plugins": [lax_paths.GUARD]}
    return RouteTable("shop", read({"routes": [closed, {"name": "all"}], **options}))


@pytest.mark.parametrize(
    "path",
    [
        b"/users/a%2Fb\\admin",  # Node's URL parser splits at a backslash, and decodes later
        b"/users/a%5Cb\\admin",
        b"/users/a%5Cb%2Fadmin",  # WSGI decodes first, and keeps backslashes
        b"/users/%3Ba/admin;x",  # servlets strip parameters before decoding
        b"/users/a/admin\xa0",  # a space in Latin-1, for Python's http.server
        b"/users/a/admin\x85",
        b"/users/a/adm%C4%B1n",  # uppercases to ADMIN
    ],
)
def test_partially_lenient_hosts_are_covered(path: bytes) -> None:
    """A single normalization step may reach a guarded path that all steps together miss."""
    table = guarded_table({"path": "/users/{id}/admin"})
    assert table.find(b"GET", b"x", b"", path, []) == RouteMiss(Reason.AMBIGUOUS_PATH)


@pytest.mark.parametrize("literal", [False, True])
def test_lowercase_method_does_not_bypass_a_guard(literal: bool) -> None:
    """A lowercase method cannot bypass a guard, since many apps treat `post` as POST."""
    table = guarded_table({"prefix": "/a", "methods": ["POST"]}, literal_paths=literal)
    for path in (b"/a",) if literal else (b"/a", b"/A"):
        assert table.find(b"Post", b"x", b"", path, []) == RouteMiss(Reason.BAD_REQUEST)
    assert isinstance(table.find(b"post", b"x", b"", b"/b", []), FoundRoute)
    assert isinstance(table.find(b"get", b"x", b"", b"/a", []), FoundRoute)


def test_a_long_value_counts_as_many() -> None:
    """A long value costs more, because each wildcard pattern scans all of it."""
    routes = [{"name": f"r{n}", "match": [{"headers": {"a": f"*a{n}a*"}}]} for n in range(1_000)]
    table = RouteTable("shop", read({"routes": routes}))
    for size, reason in ((500, Reason.NO_ROUTE), (30_000, Reason.HEADERS_TOO_LARGE)):
        assert table.find(b"GET", b"x", b"", b"/", [b"a: " + b"a" * size]) == RouteMiss(reason)


def test_many_patterns_and_many_readings_do_not_multiply() -> None:
    """Many patterns and many path interpretations do not multiply the matching cost."""
    paths = ["/".join(parts) for parts in product(*(("a", f"{{v{n}}}") for n in range(9)))]
    routes = [{"name": f"r{n}", "match": [{"prefix": f"/{path}"}]} for n, path in enumerate(paths)]
    closed = {"name": "closed", "plugins": [lax_paths.GUARD]}
    table = RouteTable("shop", read({"routes": [*routes, closed]}))
    assert isinstance(table.find(b"GET", b"x", b"", b"/a" * 9 + b"/%41", []), FoundRoute)
    many = b"/a" * 9 + b"/%" + b"25" * 50
    assert table.find(b"GET", b"x", b"", many, []) == RouteMiss(Reason.HEADERS_TOO_LARGE)


def test_browser_request_passes_a_thousand_wildcard_patterns() -> None:
    """A normal browser request can be matched against a thousand wildcard patterns."""
    kinds = (("headers", "User-Agent"), ("cookies", "c7"), ("query", "q"))
    routes = [
        {"name": f"r{n}", "match": [{kind: {name: f"*Robot/{n})*"}} for kind, name in kinds]}
        for n in range(999)
    ]
    closed = {"name": "closed", "plugins": [lax_paths.GUARD]}
    table = RouteTable("shop", read({"routes": [*routes, closed]}))
    target = b"/Wiki/" + b"%D0%96" * 100 + b"/?q=" + b"%D0%96" * 100 + b"&page=1" * 30
    cookies = b"Cookie: " + b"; ".join(b"c%d=%060d" % (n, n) for n in range(60))
    agent = b"User-Agent: " + b"Mozilla/5.0 (X11; Linux x86_64) Chrome/141.0.7390.54 " * 4
    for options, name in ((b"", "closed"), (b"Robot/998)", "r998")):
        found = table.find(b"GET", b"x", b"", target, [agent + options, cookies])
        assert isinstance(found, FoundRoute)
        assert found.route.name == name


@pytest.mark.parametrize("count", [20, 40, 1_000])
def test_long_cookie_is_matched_against_many_patterns(count: int) -> None:
    """A normal 8 KB cookie can be matched against many patterns."""
    matches = [{"headers": {"Cookie": f"*tenant=t{n};*"}} for n in range(count)]
    routes = [{"name": f"r{n}", "match": [match]} for n, match in enumerate(matches)]
    line = b"Cookie: tenant=t%d; s=%b" % (count - 1, b"session-" * 1_000)
    found = RouteTable("shop", read({"routes": routes})).find(b"GET", b"x", b"", b"/", [line])
    assert isinstance(found, FoundRoute)


def test_escapes_are_decoded_as_urllib_does() -> None:
    """Percent escapes, including malformed ones, are decoded as urllib does."""
    for parts in product((b"", b"%", b"2", b"5", b"f", b"F", b"g"), repeat=5):
        assert decoded(b"".join(parts)) == unquote_to_bytes(b"".join(parts))


@pytest.mark.parametrize("source", ["headers", "cookies", "query"])
@pytest.mark.parametrize("is_fallback", [False, True])
def test_a_repeated_name_does_not_bypass_a_guard(source: str, is_fallback: bool) -> None:
    """The host may read a different value than the one that selected the route."""
    match = {"prefix": "/"} if is_fallback else {source: {"op": "drop"}}
    routes = [
        {"name": "open", "priority": 1, "match": [{source: {"op": "get*"}}]},
        {"name": "closed", "match": [match], "plugins": [lax_paths.GUARD]},
    ]
    table = RouteTable("shop", read({"routes": routes}))

    def find(*values: bytes) -> FoundRoute | RouteMiss:
        query = b"&".join(b"op=" + value for value in values)
        lines = [start + value for start in (b"Op: ", b"Cookie: op=") for value in values]
        return table.find(b"GET", b"x", b"", b"/?" + query, lines)

    assert find(b"get", b"drop") == find(b"drop", b"get") == RouteMiss(Reason.BAD_REQUEST)
    assert isinstance(find(b"get", b"get-all"), FoundRoute)
    assert isinstance(find(b"drop", b"other"), FoundRoute)


def test_combinations_of_repeated_names_are_bounded() -> None:
    """Each combination counts toward the request's budget."""
    table = guarded_table({"query": dict.fromkeys("abcdefgh", "x")})
    query = "&".join(f"{name}={value}" for name in "abcdefgh" for value in range(9))
    found = table.find(b"GET", b"x", b"", f"/?{query}".encode(), [])
    assert found == RouteMiss(Reason.HEADERS_TOO_LARGE)
