"""Tests ID validation against values that are unsafe in subjects, logs or paths."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.protocol.ids import ID_PATTERN, check_app_id, check_id, is_dns_label


@pytest.mark.parametrize("value", ["a", "A9", "0", "eu-west_1", "a-", "a_", "x" * 64])
def test_valid_ids_are_accepted(value: str) -> None:
    """Cluster, host and gateway IDs match `[A-Za-z0-9][A-Za-z0-9_-]{0,63}`."""
    assert check_id("host id", value) == value


@pytest.mark.parametrize(
    "value",
    [
        "",
        "-a",
        "_a",
        "a.b",
        "*",
        ">",
        "a b",
        "a\n",
        "a\0",
        "x" * 65,
        "x" * 5000,
        "é",
        "٣",
        None,
        1,
        True,
        b"a",
    ],
)
def test_bad_ids_are_refused(value: object) -> None:
    """IDs are validated before use, because `*`, `>`, `.` and very long values are unsafe."""
    with pytest.raises(ValueError, match=r"^cluster id .*must be 1 to 64 letters") as caught:
        check_id("cluster id", value)
    assert len(str(caught.value)) < 200
    assert str(caught.value).isprintable()
    assert str(caught.value).isascii()


@given(st.text(max_size=70))
def test_validation_matches_the_pattern_exactly(value: str) -> None:
    try:
        assert check_id("host id", value) == value
        accepted = True
    except ValueError:
        accepted = False
    assert accepted == (re.fullmatch(ID_PATTERN, value) is not None)


@pytest.mark.parametrize("value", ["a", "shop.v2/é *>", "x" * 256, "é" * 128, " ", "\u200b", "😀"])
def test_valid_app_ids_are_accepted(value: str) -> None:
    """App IDs are 1 to 256 bytes of UTF-8 and are compared exactly."""
    assert check_app_id(value) == value


@pytest.mark.parametrize(
    "value",
    ["", "x" * 257, "é" * 129, "a\n", "\0", "a\x7f", "a\x85", "\ud800", "a\udfff", None, 7, b"a"],
)
def test_bad_app_ids_are_refused(value: object) -> None:
    """App IDs cannot contain control characters (C0, DEL, C1) or lone surrogates."""
    with pytest.raises(ValueError, match=r"^app id ") as caught:
        check_app_id(value)
    assert str(caught.value).isprintable()
    assert str(caught.value).isascii()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a", True),
        ("shop-1", True),
        ("Shop", True),
        ("0", True),
        ("xn--bcher-kva", True),
        ("x" * 63, True),
        ("", False),
        ("-a", False),
        ("a-", False),
        ("a_b", False),
        ("a.b", False),
        ("a\n", False),
        ("bücher", False),
        ("x" * 64, False),
    ],
)
def test_dns_label(text: str, expected: bool) -> None:
    assert is_dns_label(text) is expected
