"""Tests suggestions for mistyped names."""

import pytest

from smartgw.client.suggest import did_you_mean, nearest

APPS = ("shop", "blog", "Accounts", "eu-1.billing", "größe")


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        *[("shpo", "shop"), ("shoop", "shop"), ("hop", "shop"), ("SHOP", "shop"), ("blgo", "blog")],
        *[("acounts", "Accounts"), ("eu-1-biling", "eu-1.billing"), ("grösse", "größe")],
        *[("zebra", None), ("x", None), ("", None)],
    ],
)
def test_the_nearest_name(typed: str, expected: str | None) -> None:
    """A typo suggests the closest name, and an unrelated word suggests nothing."""
    assert nearest(typed, APPS) == expected
    assert did_you_mean(typed, APPS) == ("" if expected is None else f"; did you mean {expected}?")


def test_swapped_letters_come_first() -> None:
    """Among equally similar names, the one with the same letters wins."""
    assert nearest("esat-1", ("west-1", "east-1")) == "east-1"


def test_no_candidates_means_no_suggestion() -> None:
    """No candidates means no suggestion."""
    assert did_you_mean("shop", ()) == ""
