"""Regular expressions in matches."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.proxy import app_rules
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.regex import MAX_REGEXES, Regex
from smartgw.routing.rules.table import FoundRoute, RouteTable

GUARD = [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]


def route(name: str, regex: str, **fields: Any) -> dict[str, Any]:
    return {"name": name, "match": [{"regex": regex}], **fields}


def outcome(routes: list[dict[str, Any]], target: str, *lines: bytes) -> str:
    table = RouteTable("app", app_rules.read({"routes": routes}))
    found = table.find(b"GET", b"app.test", b"", target.encode(), lines)
    return found.route.name if isinstance(found, FoundRoute) else found.reason.value


def test_expressions_match_whole_paths_in_document_order_before_other_paths() -> None:
    routes = [
        {"name": "prefix", "match": [{"prefix": "/v1"}]},
        route("first", "/v[0-9]/a"),
        route("second", "/v1/[a-z]"),
    ]
    expected = {"/v1/%61?x": "first", "/v1/b": "second", "/v1/ab": "prefix", "/x/v1/a": "no_route"}
    assert {path: outcome(routes, path) for path in expected} == expected


@pytest.mark.parametrize(
    ("regex", "path"),
    [
        ("/admin/.*", "/%61dmin/x"),
        ("/admin/.*", "/%2561dmin/x"),
        ("/admin/.*", "/admin/%0Ax"),
        ("/admin/.*", "/admin/%FF"),
        ("/admin/.*", "/admin%2Fx"),
        ("/admin/.*", "/admin\\x"),
        ("/admin/.*", "/admin;a/x"),
        ("/admin/.*", "//admin/x"),
        ("/admin/.*", "/x/%2e%2e/admin/x"),
        ("/admin/.*", "/ADMIN/x"),
        ("/admin/.*", "/admin"),
        (r"^/admin\b.*", "/admin/x"),
        ("/Admin", "/admin"),
        ("/Ärger", "/%C3%A4rger"),
        ("/admin$", "/admin%0A"),
        ("/admin", "/admin/"),
        ("/projects/[^/]+/keys", "/projects/a%2Fb/keys"),
        (r".*\.php", "/a/b/c/d.PHP%00.png"),
    ],
)
def test_no_spelling_avoids_a_guard(regex: str, path: str) -> None:
    routes = [route("guard", regex, plugins=GUARD), {"name": "open"}]
    assert outcome(routes, path) in ("guard", "ambiguous_path")
    assert outcome(routes, "/Other/") == "open"


def test_an_exception_to_a_guard_covers_only_what_it_names() -> None:
    routes = [
        route("open", r"/(docs|users)/.*|/health|.*\.css"),
        route("list", "/users", plugins=GUARD),
        {"name": "guard", "plugins": GUARD},
    ]
    for path in ("/docs/", "/docs/A", "/health", "/a.css"):
        assert outcome(routes, path) == "open"
    for path in ("/users/", "/docs%2Fa", "/admin;.css", "/admin%3F.css", "/docs/..;/admin"):
        assert outcome(routes, path) in ("guard", "ambiguous_path")


@pytest.mark.parametrize("match", [{"prefix": "/admin"}, {"path": "/aDmin"}, {"regex": "/admin"}])
def test_an_open_expression_does_not_hide_a_guard_in_another_case(match: dict[str, str]) -> None:
    routes = [route("open", "/[A-Z]+"), {"name": "guard", "match": [match], "plugins": GUARD}]
    assert outcome(routes, "/ADMIN") == "ambiguous_path"
    assert outcome([*routes, {"name": "rest"}], "/Admin") == "ambiguous_path"
    assert outcome([*routes, {"name": "rest", "plugins": GUARD}], "/OTHER") == "open"


def test_values_match_in_full() -> None:
    routes = [{"name": "new", "match": [{"headers": {"build": {"regex": "v[0-9]+"}}}]}]
    assert outcome(routes, "/", b"Build: v12") == "new"
    assert outcome(routes, "/", b"Build: v12x") == outcome(routes, "/") == "no_route"


@pytest.mark.parametrize(
    ("routes", "message"),
    [
        ([route("a", "/(?!x)")], "no lookarounds"),
        ([route("a", r"/\pL")], "Unicode class"),
        ([route("a", "/" + "a" * 1_024)], "1,?024"),
        ([route("a", "/(?:ab){600}")], "too complex"),
        ([route("a", "/" + "(a)" * 17)], "capture groups"),
        ([route("a", r"\.php$")], "whole path"),
        ([{"name": "a", "match": [{"query": {"a": {"regex": None}}}]}], "a/regex"),
        ([route("a", "/a", plugins=[{"headers": {"upstream": "b"}}])], "must be in `to`"),
        ([route("a", "api")], "whole path"),
        ([route("a", "/(?P<host>.*)")], "reserved"),
        ([route("a", "/a", strip_path=True)], "rewrite to a group"),
        ([route("a", "/(a)", plugins=[{"rewrite": {"to": "/{2}"}}])], "unknown placeholder"),
        ([route("a", "/a"), route("b", "/a")], "same requests"),
        ([route(f"r{n}", f"/{n}") for n in range(MAX_REGEXES + 1)], "per app"),
    ],
)
def test_refused(routes: list[dict[str, Any]], message: str) -> None:
    with pytest.raises(RulesRefused, match=message):
        app_rules.read({"routes": routes})


def test_the_work_budget_admits_many_expressions_but_not_expensive_ones() -> None:
    routes = [route(f"r{n}", f"(?i)/service-{n}(/|$)(.*)") for n in range(MAX_REGEXES)]
    routes[0]["plugins"] = GUARD
    assert outcome(routes, "/service-150/" + "Ab" * 500) == "r150"
    assert outcome([route("a", "(.*)a.{900}")], "/" + "a" * 2_000) == "headers_too_large"


PIECES = ["a", "B", "_", "/", "é", ".", ".*", "a?", "|", "^", "$", r"\b", "[^a]", "(?i)", "(?-i)"]


@given(st.lists(st.sampled_from(PIECES), max_size=5), st.lists(st.text("aAbB_/é", max_size=3)))
def test_the_shortcut_never_rules_out_a_match(pieces: list[str], values: list[str]) -> None:
    written = Regex("".join(pieces))
    for regex in (written, written.caseless):
        for value in map(str.encode, values):
            assert regex.may_match(value) or not regex.matches(value)
