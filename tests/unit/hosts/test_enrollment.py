"""Tests matching an enrollment's app patterns."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.protocol.enrollment import (
    MAX_MULTI_WILDCARD_PATTERNS,
    Enrollment,
    check_patterns,
    enrollment_command,
)
from smartgw_hosts.protocol.identity import Identity

_KEY = Identity.from_seed(b"k" * 32).public_key


@pytest.mark.parametrize(
    ("pattern", "app", "expected"),
    [
        ("shop", "shop", True),
        ("shop", "Shop", False),
        ("shop", "shop2", False),
        ("*", "", True),
        ("*", "anything at all", True),
        ("blog-*", "blog-", True),
        ("blog-*", "blog-7", True),
        ("blog-*", "my-blog-7", False),
        ("*-blog", "my-blog", True),
        ("*-blog", "my-blog-7", False),
        ("a*b*c", "a-b-c", True),
        ("a*b*c", "abc", True),
        ("a*b*c", "acb", False),
        ("a*a", "a", False),
        ("ab*ba", "aba", False),
        ("a**b", "ab", True),
        ("a?c", "abc", False),
        ("a?c", "a?c", True),
        ("[ab]", "a", False),
        ("[ab]", "[ab]", True),
        ("a.c", "abc", False),
        ("*x*", "a\u2028x", True),
    ],
)
def test_patterns(pattern: str, app: str, expected: bool) -> None:
    """An announced app is rejected if the host is not enrolled for it."""
    assert Enrollment("h", _KEY, "eu", (pattern,)).allows(app) is expected


@given(st.text("ab*", max_size=8), st.text("ab", max_size=12))
def test_patterns_match_like_regular_expressions(pattern: str, app: str) -> None:
    """`*` matches zero or more characters."""
    expression = ".*".join(map(re.escape, pattern.split("*")))
    expected = re.fullmatch(expression, app) is not None
    assert Enrollment("h", _KEY, "eu", (pattern,)).allows(app) is expected


def test_pattern_with_many_wildcards_is_fast() -> None:
    """No announced app can make matching slow."""
    enrollment = Enrollment("h", _KEY, "eu", ("*a" * 120 + "*b",))
    assert not enrollment.allows("a" * 256)


def test_exact_apps() -> None:
    """Apps enrolled by their id are known before any host announces them."""
    enrollment = Enrollment("h", _KEY, "eu", ("shop", "blog-*", "*", "a?"))
    assert enrollment.exact_apps == ("shop", "a?")
    assert not Enrollment("h", _KEY, "eu", ()).allows("shop")


def test_bulk_matching_agrees_with_individual_matching() -> None:
    """Bulk matching agrees with individual matching."""
    patterns = ("shop", "blog-*", "*-test", "a*b", "a*c", "*x*y*", "*")
    apps = (
        "shop",
        "shops",
        "blog-",
        "blog",
        "-test",
        "a-test",
        "ab",
        "abc",
        "axxc",
        "b",
        "xy",
        "yx",
    )
    for subset in (
        patterns[:1],
        patterns[1:3],
        patterns[3:5],
        patterns[5:6],
        patterns[:6],
        patterns,
    ):
        enrollment = Enrollment("h", _KEY, "eu", subset)
        individually = tuple(
            app for app in apps if any(matches(pattern, app) for pattern in subset)
        )
        assert enrollment.allowed(apps) == individually
        assert tuple(filter(enrollment.allows, apps)) == individually


def matches(pattern: str, app: str) -> bool:
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), app) is not None


def test_multi_wildcard_patterns_are_limited() -> None:
    """Multi-wildcard patterns are limited, since each is tried against every app."""
    assert check_patterns(("*a*",) * MAX_MULTI_WILDCARD_PATTERNS + ("a*",) * 500)
    with pytest.raises(ValueError, match="more than one"):
        check_patterns(("*a*",) * (MAX_MULTI_WILDCARD_PATTERNS + 1))


@pytest.mark.parametrize(
    ("pattern", "app", "expected"),
    [
        ("a*b*b", "ab", False),
        ("*a*b*", "aba", True),
        ("xy*a*a*", "xya", False),
        ("shop-*@acme", "shop-1", True),
        ("team@*@acme", "team@shop", True),
    ],
)
def test_each_part_of_a_pattern_matches_its_own_characters(
    pattern: str, app: str, expected: bool
) -> None:
    assert Enrollment("h", _KEY, "eu", (pattern,)).allows(app) is expected


def test_the_tenant_of_a_pattern_is_an_id_or_a_wildcard() -> None:
    assert check_patterns(("shop-*@acme", "*@*"))
    with pytest.raises(ValueError, match="the tenant after @"):
        check_patterns(("shop-*@ac me",))


def test_the_suggested_command_enrolls_exactly_the_announced_apps() -> None:
    assert enrollment_command("h", _KEY, "eu", ["a b", "--force"]) == (
        f"smartgw hosts enroll h --cluster eu --key {_KEY.text} --app 'a b' --app=--force"
    )
