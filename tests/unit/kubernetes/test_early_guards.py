"""While clusters disagree, a request passes the guards of both, and goes where it went before."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.kubernetes.compiler import compile_site
from smartgw.kubernetes.early_guards import with_wanted_guards
from smartgw.kubernetes.model import Backend, Match, Rule, Site, Source, TranslationSettings, plugin
from smartgw.proxy.app_rules import read as read_rules

GUARDS = [{"ip_filter": {"allow": [f"192.0.2.{number}/32"]}} for number in range(3)]
PATHS = ["/", "/a", "/a/b", "/c"]
REQUESTS = [(method, path) for method in ("GET", "POST") for path in (*PATHS, "/a/b/x", "/x")]


def sites(methods: list[str | None]) -> st.SearchStrategy:
    matches = st.tuples(st.sampled_from(PATHS), st.booleans(), st.sampled_from(methods))
    guards = st.lists(st.sampled_from(GUARDS), max_size=2, unique_by=str)
    routes = st.dictionaries(matches, st.tuples(guards, st.sampled_from(["one", "two"])))
    return routes.map(rules_of)


def rules_of(routes: dict) -> dict:
    rules = [
        Rule(
            Source("Ingress", "shop", "web"),
            (index, 0),
            Match(path, exact=exact, method=method),
            targets=((Backend("shop", service, 80), 1),),
            plugins=tuple(map(plugin, guards)),
        )
        for index, ((path, exact, method), (guards, service)) in enumerate(routes.items())
    ]
    site = Site(None, "shop.example", "default", rules=tuple(rules))
    return compile_site(site, TranslationSettings()).rules


def route_for(rules: dict, method: str, path: str) -> tuple[str, set[str]]:
    """Return the upstream and the guards of a request."""
    for route in sorted(rules["routes"], key=lambda route: -route["priority"]):
        (match,) = route.get("match", [{"prefix": "/"}])
        has_prefix = "prefix" in match and f"{path}/".startswith(match["prefix"].rstrip("/") + "/")
        if (has_prefix or match.get("path") == path) and method in match.get("methods", [method]):
            return route["to"], {*map(str, route.get("plugins", ()))}
    raise AssertionError("the last route matches everything")


def compare(stored: dict, wanted: dict) -> list[tuple[set[str], set[str]]]:
    """Return the actual and the required guards of each request that reaches a backend."""
    merged, _ = with_wanted_guards(stored, wanted)
    read_rules(merged)
    results = []
    for request in REQUESTS:
        upstream, guards = route_for(stored, *request)
        new_upstream, new_guards = route_for(merged, *request)
        assert new_upstream == upstream
        if upstream != "status-404":
            results.append((new_guards, guards | route_for(wanted, *request)[1]))
    return results


@pytest.mark.examples(150)
@given(sites([None]), sites([None]))
def test_paths_get_exactly_the_guards_of_both(stored: dict, wanted: dict) -> None:
    assert all(actual == required for actual, required in compare(stored, wanted))
    assert with_wanted_guards(with_wanted_guards(stored, wanted)[0], wanted)[1] == []


@pytest.mark.examples(150)
@given(sites([None, "GET", "POST"]), sites([None, "GET", "POST"]))
def test_other_conditions_never_lose_a_guard(stored: dict, wanted: dict) -> None:
    assert all(actual >= required for actual, required in compare(stored, wanted))
    assert with_wanted_guards(stored, stored)[1] == []
