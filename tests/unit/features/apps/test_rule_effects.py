"""Which changes to rules are reported as the loss of a guard."""

from typing import Any

import pytest

from smartgw.features.apps.rule_effects import lost_guards

GUARD = [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]
ADMIN = {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": GUARD}
REST = {"name": "rest"}


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ([{**ADMIN, "plugins": []}, REST], "route admin of shop lose the guard ip_filter"),
        ([REST], "may lose"),
        ([{**ADMIN, "match": [{"path": "/admin"}]}, REST], "may lose"),
        ([ADMIN, REST, {"name": "new", "match": [{"prefix": "/admin/x"}]}], "route new of shop"),
        ([ADMIN, {**REST, "priority": 1}], "route rest of shop may take"),
    ],
)
def test_a_lost_guard_is_reported(routes: list[Any], expected: str) -> None:
    ((message, is_lost),) = lost_guards("shop", {"routes": [ADMIN, REST]}, {"routes": routes})
    assert expected in message
    assert is_lost


@pytest.mark.parametrize(
    "rules",
    [
        {"routes": [REST, {**ADMIN, "name": "renamed"}]},
        {"routes": [ADMIN, REST, {"name": "new", "match": [{"prefix": "/blog"}]}]},
        {"plugins": GUARD},
    ],
)
def test_a_harmless_change_is_not_reported(rules: dict[str, Any]) -> None:
    assert not [*lost_guards("shop", {"routes": [ADMIN, REST]}, rules)]


def test_a_guard_of_the_whole_app_is_reported_once() -> None:
    messages = lost_guards("shop", {"plugins": GUARD}, {"routes": [ADMIN, REST]})
    assert [*messages] == [("shop loses the guard ip_filter", True)]


@pytest.mark.parametrize(
    ("name", "strict", "loose"),
    [
        ("ip_filter", {"allow": ["::1"]}, {"allow": ["::1", "::2"]}),
        ("ip_filter", {"deny": ["::1", "::2"]}, {"deny": ["::1"]}),
        ("basic_auth", {"users": {"a": "x"}}, {"users": {"a": "x", "b": "y"}, "realm": "new"}),
        ("require_caller", {"ids": ["a"]}, {"ids": ["a"], "any": True}),
    ],
)
def test_only_loosening_a_guard_is_reported(name: str, strict: Any, loose: Any) -> None:
    old, new = ({"routes": [{**ADMIN, "plugins": [{name: each}]}]} for each in (strict, loose))
    assert [*lost_guards("shop", old, new)] == [
        (f"the changed guard {name} of shop may admit more callers to route admin", False)
    ]
    assert not [*lost_guards("shop", new, old)]


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("ip_filter", {"allow": ["::1"], "deny": ["::2"]}, {"allow": [], "deny": ["::2"]}),
        ("python", {"file": "a.py"}, {"file": "a.py", "on_failure": "pass"}),
        ("forward_auth", {"url": "http://a"}, {"url": "http://b"}),
    ],
)
def test_loosening_a_guard_of_the_whole_app_is_reported(name: str, old: Any, new: Any) -> None:
    assert [*lost_guards("shop", {"plugins": [{name: old}]}, {"plugins": [{name: new}]})]


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("ip_filter", {"allow": ["::1"]}, {"allow": ["::1", "::/0"]}),
        ("ip_filter", {"allow": ["::1"]}, {"deny": ["::2"]}),
        ("respond", {"status": 403}, {"status": 403, "except": ["0.0.0.0/0"]}),
        ("sign_in", {"groups": ["a"]}, {"groups": ["a"], "exempt": ["/"]}),
    ],
)
def test_opening_a_guard_to_everyone_counts_as_losing_it(name: str, old: Any, new: Any) -> None:
    losses = lost_guards("shop", {"plugins": [{name: old}]}, {"plugins": [{name: new}]})
    assert [*losses] == [(f"the changed guard {name} of shop may admit anyone", True)]
