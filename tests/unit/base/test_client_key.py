"""Tests which IP addresses share a rate limit key."""

import pytest

from smartgw.base.client_ip import client_ip_key, pack_ipv4


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("2001:db8:1::1", "2001:db8:1:ffff::2"),  # R06
        ("::ffff:192.0.2.1", "192.0.2.1"),  # R07
        ("::FFFF:C000:0201", "192.0.2.1"),
        ("64:ff9b::192.0.2.1", "192.0.2.1"),
        ("64:ff9b:1::192.0.2.1", "192.0.2.1"),
        ("fe80::1%eth0", "fe80::1"),  # R08
        ("fe80::1%eth0", "fe80::1%eth1"),
        ("2001:DB8:1::1", "2001:0db8:0001:0000::0001"),
    ],
)
def test_addresses_share_a_key(first: str, second: str) -> None:
    """IPv6 is grouped by /48; mapped and NAT64 addresses count as IPv4."""
    assert client_ip_key(first) == client_ip_key(second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("2001:db8:1::1", "2001:db8:2::1"),  # R06
        ("192.0.2.1", "192.0.2.2"),
        ("::ffff:192.0.2.1", "::ffff:192.0.2.2"),
        ("64:ff9b::192.0.2.1", "64:ff9b::192.0.2.2"),
        ("64:ff9b:2::1", "64:ff9b:3::1"),
        ("::192.0.2.1", "192.0.2.1"),
        ("::1", "0.0.0.1"),
    ],
)
def test_addresses_have_different_keys(first: str, second: str) -> None:
    """Unrelated addresses are counted separately."""
    assert client_ip_key(first) != client_ip_key(second)


@pytest.mark.parametrize("text", ["unix", "", "not:an:address", "1.2.3"])
def test_non_ip_peer_names_get_their_own_key(text: str) -> None:
    """Non-IP peer names get their own key."""
    assert client_ip_key(text) == text


@pytest.mark.parametrize(
    "text",
    ["", "1.2.3", "01.2.3.4", "0x1.2.3.4", "1.2.3.256", "1.2.3.4 ", "1.2.3.4\0", "1.2.3.²", "::1"],
)
def test_only_canonical_ipv4_addresses_are_packed(text: str) -> None:
    """A client cannot get a second rate limit window by spelling its address differently."""
    assert pack_ipv4("1.2.3.4") == b"\x01\x02\x03\x04"
    assert pack_ipv4(text) == b""
