"""The hostname patterns of a join token."""

from dataclasses import replace

import pytest

from smartgw.features.hosts.records import token_key
from smartgw.features.hosts.tokens import EnrollmentToken, canonical_hostname_pattern, digest_of
from smartgw.state.kinds import decode, encode

TOKEN = EnrollmentToken("join-1", digest_of("secret"), ("*",), uses=1, expires=1.0, cluster="eu")


@pytest.mark.parametrize(
    ("pattern", "hostname", "allowed"),
    [
        ("Shop.Example.", "shop.example", True),
        ("shop.example", "www.shop.example", False),
        ("*.shop.example", "a.b.shop.example", True),
        ("*.shop.example", "shop.example", False),
        ("*.shop.example", "myshop.example", False),
        ("*.shop.example", "a.shop.example.net", False),
        ("*.bücher.example", "a.xn--bcher-kva.example", True),
        ("*.internal", "a.internal", True),
        ("*", "bank.example", True),
    ],
)
def test_patterns_match_whole_labels(pattern: str, hostname: str, allowed: bool) -> None:
    token = replace(TOKEN, hostnames=(canonical_hostname_pattern(pattern),))
    assert token.allows_hostname(hostname) is allowed
    assert not TOKEN.allows_hostname(hostname)


@pytest.mark.parametrize("pattern", ["*shop.example", "shop.*", "*.*.example", "*.", "shop", ""])
def test_ambiguous_patterns_are_rejected(pattern: str) -> None:
    with pytest.raises(ValueError, match="must"):
        canonical_hostname_pattern(pattern)


def test_only_tokens_with_hostnames_store_the_field() -> None:
    token = replace(TOKEN, hostnames=("*.shop.example",))
    assert decode(token_key("join-1"), encode(token)) == token
    assert b"hostnames" not in encode(TOKEN)
