"""Tests which addresses from untrusted DNS may be dialed."""

from ipaddress import ip_network

import pytest

from smartgw_hosts.protocol.addresses import check_external_ip, check_public_ip

NON_PUBLIC = [
    *("0.0.0.0", "0.1.2.3", "10.0.0.5", "100.64.0.1", "100.100.100.200", "127.0.0.1"),
    *("127.255.0.9", "168.63.129.16", "169.254.169.254", "172.16.0.1", "172.31.255.255"),
    *("192.0.0.192", "192.0.2.1", "192.88.99.1", "192.168.1.1", "198.18.0.1", "198.51.100.1"),
    *("203.0.113.1", "224.0.0.1", "240.0.0.1", "255.255.255.255"),
    *("::", "::1", "::ffff:127.0.0.1", "::ffff:93.184.216.34", "::7f00:1", "64:ff9b::7f00:1"),
    *("64:ff9b:1::a9fe:a9fe", "2001::1", "2001:db8::1", "2002:7f00:1::", "3fff::1", "5f00::1"),
    *("fc00::1", "fd00:ec2::254", "fe80::1", "fe80::1%eth0", "fec0::1", "ff02::1"),
    *("localhost", "127.1", "2130706433", ""),
]
PUBLIC = ["93.184.216.34", "8.8.8.8", "172.32.0.1", "100.128.0.1", "2606:2800:220:1::1"]


@pytest.mark.parametrize("address", NON_PUBLIC)
def test_an_address_that_is_not_public_is_refused(address: str) -> None:
    """Special-purpose addresses are never dialed, in any notation."""
    assert check_public_ip(address) is not None


@pytest.mark.parametrize("address", PUBLIC)
def test_a_public_address_is_dialed(address: str) -> None:
    """All public addresses may be dialed."""
    assert check_public_ip(address) is None


def test_networks_may_be_allowed() -> None:
    """`domains.private_networks` allows exactly the listed networks."""
    networks = [ip_network("10.53.0.0/16"), ip_network("fd00::/8")]
    assert check_public_ip("10.53.1.1", networks) is None
    assert check_public_ip("fd00::1", networks) is None
    assert check_public_ip("10.54.1.1", networks) is not None


HOSTS, OWN_LISTENERS = [ip_network("10.1.0.0/16")], frozenset({("8.8.8.8", 443), ("10.1.0.9", 443)})


@pytest.mark.parametrize(
    ("address", "allowed", "error"),
    [
        ("10.1.0.5", (), None),
        ("93.184.216.34", (), None),
        ("93.184.216.34", ["93.184.0.0/16"], None),
        ("10.1.0.5", ["93.184.0.0/16"], None),
        ("93.185.216.34", ["93.184.0.0/16"], "external_networks"),
        ("10.2.0.5", ["10.0.0.0/8"], "public"),
        ("169.254.169.254", (), "public"),
        ("::ffff:10.2.0.5", (), "public"),
        ("8.8.8.8", (), "own"),
        ("10.1.0.9", (), "public"),
    ],
)
def test_addresses_in_rules(address: str, allowed: list[str], error: str | None) -> None:
    """TLS may reach host networks and allowed public addresses, but never the gateway."""
    found = check_external_ip(
        address, 443, HOSTS, OWN_LISTENERS, [ip_network(network) for network in allowed]
    )
    assert found is None if error is None else error in (found or "")
