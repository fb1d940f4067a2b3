"""Tests response rate limiting: network grouping and the per-second allowance."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns import rates
from smartgw_dns.rates import RateVerdict, ResponseRateLimiter, network

ANSWER, TRUNCATED, NOTHING = RateVerdict.ANSWER, RateVerdict.TRUNCATED, RateVerdict.NOTHING


@pytest.mark.parametrize(
    ("address", "octets"),
    [
        ("192.0.2.7", "c00002"),
        ("::ffff:192.0.2.7", "c00002"),
        ("2001:db8:1:ab00::1", "20010db80001ab"),
        ("2001:db8:1:abcd:1:2:3:4", "20010db80001ab"),
        ("2001:db8::1", "20010db8000000"),
        ("2001::1234:2:3:4:5", "20010000000012"),
        ("::1", "00000000000000"),
        ("fe80::", "fe800000000000"),
        ("1:2:3:4:5:6:7::", "00010002000300"),
    ],
)
def test_a_network(address: str, octets: str) -> None:
    """Rates are tracked per IPv4 /24 and IPv6 /56."""
    assert network(address).hex() == octets


@given(st.ip_addresses(v=6), st.ip_addresses(v=6))
def test_ipv6_networks_are_grouped_by_56_bits(
    first: ipaddress.IPv6Address, other: ipaddress.IPv6Address
) -> None:
    """Addresses share a network only if their first 56 bits match."""
    near = ipaddress.IPv6Address(int(first) >> 72 << 72 | int(other) & ((1 << 72) - 1))
    for second in (near, other):
        if first.ipv4_mapped or second.ipv4_mapped:
            continue
        same = int(first) >> 72 == int(second) >> 72
        assert (network(str(first)) == network(str(second))) is same


@given(st.ip_addresses(v=4), st.ip_addresses(v=4))
def test_ipv4_networks_are_grouped_by_24_bits(
    first: ipaddress.IPv4Address, other: ipaddress.IPv4Address
) -> None:
    """An IPv4-mapped address counts as the IPv4 address."""
    near = ipaddress.IPv4Address(int(first) >> 8 << 8 | int(other) & 255)
    assert network(str(first)) == network(str(near)) == network(f"::ffff:{near}")
    assert (network(str(first)) == network(str(other))) is (int(first) >> 8 == int(other) >> 8)


def test_excess_responses_alternate_between_truncation_and_drop() -> None:
    """Slip lets the victim of spoofing retry over TCP."""
    limiter = ResponseRateLimiter(3)
    verdicts = [limiter.check("192.0.2.1", "a", 10.9) for _ in range(9)]
    assert verdicts[:3] == [ANSWER] * 3
    assert sorted(verdicts[3:], key=str) == sorted([TRUNCATED, NOTHING] * 3, key=str)
    assert limiter.limited == 6
    assert limiter.check("192.0.2.1", "a", 11.0) is ANSWER


def test_networks_and_answers_are_counted_separately() -> None:
    """Networks and answers are counted separately."""
    limiter = ResponseRateLimiter(1)
    assert [limiter.check("192.0.2.1", "a", 1.0), limiter.check("192.0.2.9", "a", 1.0)] != [
        ANSWER
    ] * 2
    assert limiter.check("192.0.3.1", "a", 1.0) is ANSWER
    assert limiter.check("192.0.2.1", "b", 1.0) is ANSWER


def test_without_a_rate_nothing_is_counted() -> None:
    """The limit can be switched off."""
    limiter = ResponseRateLimiter(0)
    assert {limiter.check("192.0.2.1", "a", 1.0) for _ in range(100)} == {ANSWER}


def test_rate_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flood from spoofed addresses does not increase memory use."""
    monkeypatch.setattr(rates, "_MAX_COUNTERS", 10)
    limiter = ResponseRateLimiter(1)
    for number in range(100):
        assert limiter.check(f"192.0.{number}.1", "a", 1.0) is ANSWER
        assert len(limiter._counts) <= 10


def test_a_new_rate_applies_at_once() -> None:
    limiter = ResponseRateLimiter(0)
    limiter.configure(1)
    assert [limiter.check("192.0.2.1", "a", 1.0) is ANSWER for _ in range(2)] == [True, False]
