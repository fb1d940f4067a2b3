"""Compiled sites, checked with the gateway's own rules parser and route table."""

import json
from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.kubernetes.compiler import DesiredApp, backends_in, compile_site, site_id
from smartgw.kubernetes.model import Backend, Match, Rule, Site, Source, TranslationSettings, plugin
from smartgw.proxy import app_rules
from smartgw.routing.rules.reader import MAX_BYTES
from smartgw.routing.rules.table import FoundRoute, RouteTable
from smartgw_hosts.protocol.ids import check_app_id

WEB = Backend("shop", "web", 80)
GUARD = plugin({"ip_filter": {"allow": ["192.0.2.0/24"]}})


def rule(name: str, path: str, *plugins: str, created: str = "", exact: bool = False) -> Rule:
    source = Source("Ingress", "shop", name, created)
    return Rule(source, (0, 0), Match(path, exact=exact), ((WEB, 1),), plugins)


def compiled(*rules: Rule) -> DesiredApp:
    return compile_site(Site(None, "shop.example", "default", rules), TranslationSettings())


def outcomes(app: DesiredApp, *paths: str) -> list[str]:
    """Return for each path the name of the object that serves it, "closed" or "refused"."""
    table = RouteTable(app.app_id, app_rules.read(app.rules))
    results = []
    for path in paths:
        found = table.find(b"GET", b"shop.example", b"", path.encode(), [])
        if not isinstance(found, FoundRoute):
            results.append("refused")
        elif any("respond" in entry.text for entry in found.route.plugins):
            results.append("closed")
        else:
            source = app.sources.get(found.route.name)
            results.append("not found" if source is None else source.name)
    return results


_PATHS = ["/" + "/".join(parts) for length in range(3) for parts in product("ab", repeat=length)]


@pytest.mark.examples(60)
@given(st.lists(st.tuples(st.sampled_from(_PATHS), st.booleans()), max_size=8))
def test_the_first_matching_rule_wins(matches: list[tuple[str, bool]]) -> None:
    def first(path: str) -> str:
        for number, (pattern, exact) in enumerate(matches):
            if path == pattern or (not exact and path.startswith(pattern.rstrip("/") + "/")):
                return f"r{number}"
        return "not found"

    app = compiled(*(rule(f"r{n}", path, exact=exact) for n, (path, exact) in enumerate(matches)))
    requests = [*_PATHS, "/c", "/a/b/c"]
    assert outcomes(app, *requests) == [first(path) for path in requests]


def test_very_deep_paths_keep_their_order() -> None:
    deep = "/a" * 20
    app = compiled(rule("first", f"{deep}/b"), rule("second", f"{deep}/b/c"), rule("last", deep))
    assert outcomes(app, f"{deep}/b/c", f"{deep}/c") == ["first", "last"]


def test_the_age_of_unrelated_objects_does_not_change_the_digest() -> None:
    root = rule("root", "/")
    east = compiled(rule("a", "/a", created="1"), rule("b", "/b", created="2"), root)
    west = compiled(rule("b", "/b", created="3"), rule("a", "/a", created="4"), root)
    assert east.digest == west.digest
    assert east.digest != compiled(rule("a", "/a", GUARD), rule("b", "/b"), root).digest


def test_pattern_syntax_in_a_path_is_literal() -> None:
    app = compiled(rule("odd", "/{id}/a*b%2Fc/100%"))
    assert outcomes(app, "/%7Bid%7D/a*b%2fc/100%25", "/1/a*b%2Fc/100%25") == ["odd", "not found"]


@pytest.mark.parametrize(
    "invalid",
    [
        rule("bad", "/admin", plugin({"ip_filter": {"allow": ["nonsense"]}})),
        rule("bad", "/admin", plugin({"headers": {"request": {"set": {"X": "secret:stripe"}}}})),
        rule("bad", "//admin/./", GUARD),
        replace(rule("bad", "/", GUARD), match=Match("/admin", headers=(("bad name", "1"),))),
        replace(rule("bad", "/", GUARD), match=Match("/admin", query=(("k", "secret:stripe"),))),
    ],
)
def test_an_invalid_rule_closes_its_object_and_no_other(invalid: Rule) -> None:
    app = compiled(invalid, rule("bad", "/other"), rule("good", "/"))
    assert [source.name for source in app.failures] == ["bad"]
    assert outcomes(app, "/admin", "/other", "/") == ["closed", "closed", "good"]
    assert "secret:" not in json.dumps(app.rules)


@pytest.mark.extended
def test_the_newest_objects_are_rejected_over_the_limit_and_their_guards_stay_closed() -> None:
    old = [rule(f"r{n}", f"/r{n}", created=f"1-{n:04}") for n in range(995)]
    new = [rule(f"new{n}", f"/new{n}", GUARD, created=f"2-{n:04}") for n in range(30)]
    app = compiled(*new, *old, rule("root", "/", created="0"))
    assert len(json.dumps(app.rules, separators=(",", ":"))) <= MAX_BYTES
    assert {verdict.reason for verdict in app.failures.values()} == {"TooManyRules"}
    assert {source.name for source in app.failures} == {f"new{n}" for n in range(1, 30)}
    assert outcomes(app, "/r994", "/new0", "/new29", "/x") == ["r994", "new0", "closed", "root"]


def test_repeated_targets_add_up_and_backends_can_be_read_back() -> None:
    grpc = Backend("shop", "api", 9000, http2=True, variant="0a")
    targets = ((WEB, 1_000_000), (WEB, 1_000_000), (grpc, 500_000), (500, 0))
    app = compiled(replace(rule("split", "/"), targets=targets))
    assert app.rules is not None
    assert list(app.rules["routes"][0]["to"].values()) == [1_000_000, 250_000, 0]
    assert app.backends == {WEB, grpc}
    assert backends_in(app.rules) == {replace(each, outdated=True) for each in app.backends}


def test_long_hostnames_get_distinct_valid_ids() -> None:
    hostname = ".".join(["a" * 62] * 4)
    ids = {site_id(Site(listener, hostname, "default", ())) for listener in ("one", "two")}
    assert len(set(map(check_app_id, ids))) == 2
