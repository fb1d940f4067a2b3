"""Valid rules that plainly do not match what their author meant."""

from typing import Any

import pytest

from smartgw.kubernetes import compiler
from smartgw.kubernetes.ingress_paths import regex_path
from smartgw.kubernetes.model import Match
from smartgw.proxy.app_rules import read
from smartgw.routing.rules.mistakes import find_mistakes
from smartgw.routing.rules.regex import Regex


def messages(match: dict[str, Any]) -> list[str]:
    document = {"routes": [{"name": "a", "match": [match]}]}
    read(document)
    return [mistake.message for mistake in find_mistakes(document)]


@pytest.mark.parametrize(
    ("field", "text", "spelling"),
    [
        ("regex", "^/admin", "^/admin.*"),
        ("regex", "^/admin/", "^/admin/.*"),
        ("regex", "(?i)^/(admin|staff)", "(?i)^/(admin|staff).*"),
        ("regex", "^/admin(/|$)", "^/admin(/|$).*"),
        ("regex", "^/a$|^/b", "^/a$|^/b.*"),
        ("regex", r"^/price\$", r"^/price\$.*"),
        ("regex", "/admin/*", "/admin/.*"),
        ("regex", "/b%C3%BCro/.*", "/büro/.*"),
        ("regex", "/a%20b/.*", r"/a\x20b/.*"),
        ("regex", "/admin.* ", "/admin.*"),
        ("prefix", "/admin ", "/admin"),
        ("prefix", "/admin\u00a0", "/admin"),
        ("prefix", "/ admin/users", "/admin/users"),
        ("path", "/ad\u200bmin", "/admin"),
        ("prefix", "/admin,/staff", "/admin"),
        ("prefix", "/admin, /staff", "/staff"),
        ("prefix", "/admin /staff", "/staff"),
    ],
)
def test_a_mistake_names_a_spelling_that_is_accepted(field: str, text: str, spelling: str) -> None:
    (message,) = messages({field: text})
    assert spelling in message.replace(",", " ").split()
    assert not messages({field: spelling})


@pytest.mark.parametrize(
    "match",
    [
        {"regex": "^/admin(/.*)?$"},
        {"regex": "^/admin(/.*)?"},
        {"regex": "^/files/.+"},
        {"regex": "/v([0-9]+)/(?P<file>.*)"},
        {"regex": "/a%2Fb/100%25/[%20]"},
        {"regex": "/admin(/|$)(.*)"},
        {"prefix": "/annual report"},
        {"prefix": "/admin%20"},
        {"prefix": "/büro/a,b"},
        {"headers": {"x-a": {"regex": "^v[0-9]$"}}},
    ],
)
def test_ordinary_matches_are_no_mistakes(match: dict[str, Any]) -> None:
    assert not messages(match)


def test_an_expression_for_a_value_must_match_all_of_it_too() -> None:
    (message,) = messages({"headers": {"user-agent": {"regex": "^curl/"}}})
    assert "^curl/.*" in message


@pytest.mark.parametrize(
    ("plugin", "spelling"),
    [
        ({"ip_filter": {"deny": ["::ffff:10.0.0.1"]}}, "10.0.0.1"),
        ({"ip_filter": {"allow": ["::1", "::ffff:a00:0/104"]}}, "10.0.0.0/8"),
        ({"respond": {"except": ["::ffff:10.0.0.1/128"]}}, "10.0.0.1"),
    ],
)
def test_an_ipv4_mapped_address(plugin: dict[str, Any], spelling: str) -> None:
    (mistake,) = find_mistakes({"plugins": [plugin]})
    assert mistake.message.endswith(f"write {spelling}")


@pytest.mark.parametrize(
    "match",
    [
        Match("/a,/b; /c\u00a0"),
        Match(regex="^/admin"),
        Match(regex="/admin/*"),
        Match(regex="/admin "),
        Match(value_regexes=(("headers", "x-a", "^v1"),)),
        regex_path("/admin(/|$)", None).match,
        regex_path("/a%20b", None).match,
    ],
)
def test_the_kubernetes_controller_writes_none(match: Match) -> None:
    written = compiler._match(match)
    assert not messages(written)
    if match.regex is not None:
        for path in (b"/admin", b"/admin/", b"/admin/x", b"/a b", b"/admin "):
            assert Regex(written["regex"]).matches(path) == Regex(match.regex).matches(path)


OFFICE = [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]
STRIPPED = {"name": "a", "match": [{"prefix": "/admin"}], "strip_path": True, "plugins": OFFICE}


@pytest.mark.parametrize(
    ("changes", "rest", "is_mistake"),
    [
        ({}, {}, True),
        ({"to": "v2"}, {"match": [{"prefix": "/", "hostnames": ["shop.example"]}]}, True),
        ({"to": "orders"}, {"to": {"hosts": 1, "orders": 1}}, True),
        ({"to": "orders"}, {}, False),
        ({"to": "container"}, {}, False),
        ({"plugins": [{"compress": {}}]}, {}, False),
        ({"strip_path": False}, {}, False),
        ({}, {"plugins": OFFICE}, False),
        ({}, {"to": "missing"}, False),
        ({}, {"match": [{"prefix": "/public"}]}, False),
    ],
)
def test_a_guard_on_a_stripped_path(
    changes: dict[str, Any], rest: dict[str, Any], is_mistake: bool
) -> None:
    upstreams = {
        "v2": {"hosts": {"version": "2.*"}},
        "container": {"hosts": {"path": "/admin"}},
        "orders": {"app": "orders"},
        "missing": {"status": 404},
    }
    document = {"routes": [STRIPPED | changes, {"name": "rest", **rest}], "upstreams": upstreams}
    pointers = [mistake.pointer for mistake in find_mistakes(document)]
    assert pointers == ["/routes/0/strip_path"] * is_mistake
