"""Hostnames and origins in their registered form (smartgw/base/hostnames.py)."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.hostnames import (
    are_hostnames,
    canonical_hostname,
    canonical_label,
    canonical_origin,
    is_hostname,
    is_label,
    is_origin,
)

HOSTNAMES = [
    ("shop.example.com", "shop.example.com"),
    ("SHOP.Example.com.", "shop.example.com"),
    # The built-in codec maps this one to fass.de.
    ("faß.de", "xn--fa-hia.de"),
    ("FAß.de", "xn--fa-hia.de"),
    ("münchen.example", "xn--mnchen-3ya.example"),
    ("MÜNCHEN.example", "xn--mnchen-3ya.example"),
    ("mu\u0308nchen.example", "xn--mnchen-3ya.example"),
    ("XN--MNCHEN-3YA.example", "xn--mnchen-3ya.example"),
    ("日本語.jp", "xn--wgv71a119e.jp"),
    ("r3---sn-x.example", "r3---sn-x.example"),
    ("4.example", "4.example"),
]
INVALID_HOSTNAMES = [
    *("", ".", "shop", "shop.", "a..b", ".a.b", "a.b..", "*.example.com", "a b.c", "a_b.example"),
    *("-a.example", "a-.example", "x@evil.example", "a.example:80", "a/b.c", "a.example/"),
    # IP addresses in every format that browsers accept.
    *("1.2.3.4", "127.1", "a.0x7f", "a.0x", "a.1", "[::1]", "::1"),
    # Invalid under IDNA 2008, or inconsistent with their A-label.
    *("☃.example", "ﬁ.example", "\uff45.example", "日本語。jp", "xn--a.example", "xn--.example"),
    *("xn--fass-9za.example", "xn--zzzzzzz99999999999999.example", "a\u200db.example"),
    *("a" * 64 + ".example", "ü" * 64 + ".example", ".".join(["a" * 60] * 5), "a\n.example"),
]


@pytest.mark.parametrize(("text", "hostname"), HOSTNAMES)
def test_hostname_is_canonicalized(text: str, hostname: str) -> None:
    """IDN hostnames are converted by IDNA 2008 with a round-trip check."""
    assert canonical_hostname(text) == hostname
    assert canonical_hostname(hostname) == hostname
    assert is_hostname(hostname)


@pytest.mark.parametrize("text", INVALID_HOSTNAMES)
def test_invalid_hostname_is_rejected(text: str) -> None:
    """Names that fail a round trip or resemble an IP address are rejected."""
    with pytest.raises(ValueError, match=r".: |must|not"):
        canonical_hostname(text)
    assert not is_hostname(text)


@pytest.mark.parametrize(
    ("text", "label"), [("shop", "shop"), ("Shop", "shop"), ("ü", "xn--tda"), ("1", "1")]
)
def test_label_is_canonicalized(text: str, label: str) -> None:
    """An app's label is a single DNS label."""
    assert canonical_label(text) == label
    assert is_label(label)


@pytest.mark.parametrize("text", ["", "a.b", "-a", "a-", "a_b", "a" * 64, "*", "a\n"])
def test_invalid_label_is_rejected(text: str) -> None:
    """Only a single label is covered by the wildcard certificate."""
    with pytest.raises(ValueError, match="must be"):
        canonical_label(text)
    assert not is_label(text)


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        ("https://app.example.com", "https://app.example.com"),
        ("HTTPS://App.Example.com:443/", "https://app.example.com"),
        ("http://app.example.com:80", "http://app.example.com"),
        ("https://app.example.com:080", "https://app.example.com:80"),
        ("http://localhost:3000", "http://localhost:3000"),
        ("https://faß.de", "https://xn--fa-hia.de"),
        ("http://[0:0::1]:8080", "http://[::1]:8080"),
        ("http://127.0.0.1", "http://127.0.0.1"),
        ("capacitor://localhost", "capacitor://localhost"),
    ],
)
def test_origin_is_canonicalized(text: str, origin: str) -> None:
    """Origins are compared exactly with the serialized origin."""
    assert canonical_origin(text) == origin
    assert is_origin(origin)


@pytest.mark.parametrize(
    "text",
    [
        *("", "*", "null", "app.example.com", "https://", "https://a.example/path", "https://a b"),
        *(
            "https://a.example?x",
            "https://u@a.example",
            "https://a.example:0",
            "https://a.example:",
        ),
        *("https://a.example:65536", "https://[::1", "https://*.example", "http://127.1"),
        *("http://0x7f.1", "https://a.example:\uff18", "//a.example", "https://a.example//"),
    ],
)
def test_invalid_origin_is_rejected(text: str) -> None:
    """Wildcard, opaque and malformed origins are rejected."""
    with pytest.raises(ValueError, match=r"must be|not|Expected|At least|longer"):
        canonical_origin(text)
    assert not is_origin(text)


@given(st.text(max_size=40))
def test_canonicalization_is_idempotent(text: str) -> None:
    """Canonicalization is idempotent."""
    for canonical, is_valid in ((canonical_hostname, is_hostname), (canonical_origin, is_origin)):
        try:
            normalized = canonical(text)
        except ValueError:
            assert not is_valid(text)
        else:
            assert canonical(normalized) == normalized
            assert is_valid(normalized)


def test_bulk_validation_matches_individual_validation() -> None:
    """Bulk validation matches individual validation."""
    parts = ("", ".", "-", "a", "7", "0x", "A", "\n", "\ud800", "xn--", "b" * 63, "c." * 126)
    for text in map("".join, product(parts, repeat=4)):
        assert are_hostnames([text, "a.de"]) == is_hostname(text), text
