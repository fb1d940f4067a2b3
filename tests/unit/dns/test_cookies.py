"""Tests DNS server cookies, which are valid for one address for an hour (RFC 7873, RFC 9018)."""

from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.cookies import CLIENT_BYTES, SERVER_BYTES, is_valid_cookie, server_cookie

SECRET, OTHER = bytes(range(32)), bytes(32)
CLIENT = b"12345678"
CLIENT_ADDRESS = b"192.0.2.7"
NOW = 1_700_000_000


def make_cookie(now: int = NOW) -> bytes:
    return CLIENT + server_cookie(SECRET, CLIENT, CLIENT_ADDRESS, now)


@given(st.binary(min_size=8, max_size=8), st.binary(max_size=39), st.integers(0, (1 << 32) - 1))
def test_cookie_is_bound_to_the_client_address(client: bytes, address: bytes, now: int) -> None:
    """A server cookie has 16 octets, and its version and time first (RFC 9018 4.2, 4.3)."""
    cookie = server_cookie(SECRET, client, address, now)
    assert len(cookie) == SERVER_BYTES
    assert cookie[:8] == b"\1\0\0\0" + now.to_bytes(4, "big")
    assert is_valid_cookie(SECRET, client + cookie, address, now)
    assert not is_valid_cookie(SECRET, client + cookie, address + b"0", now)
    assert not is_valid_cookie(OTHER, client + cookie, address, now)


def test_cookie_validity_window() -> None:
    """A cookie is valid for an hour, with five minutes of skew (RFC 9018 4.3)."""
    accepted = [
        age
        for age in range(-400, 3_700)
        if is_valid_cookie(SECRET, make_cookie(), CLIENT_ADDRESS, NOW + age)
    ]
    assert (accepted[0], accepted[-1], len(accepted)) == (-300, 3_600, 3_901)


def test_cookie_timestamp_wraps_around() -> None:
    """The timestamp uses 32-bit serial arithmetic (RFC 9018 4.3, RFC 1982)."""
    last = (1 << 32) - 10
    assert is_valid_cookie(SECRET, make_cookie(last), CLIENT_ADDRESS, last + 100)
    assert not is_valid_cookie(SECRET, make_cookie(last), CLIENT_ADDRESS, last + 3_601)
    assert not is_valid_cookie(SECRET, make_cookie(last + 400), CLIENT_ADDRESS, last)


@given(st.integers(0, 23), st.integers(1, 255))
def test_altered_cookie_is_rejected(index: int, change: int) -> None:
    """Changing any octet invalidates the cookie."""
    cookie = bytearray(make_cookie())
    cookie[index] ^= change
    assert not is_valid_cookie(SECRET, bytes(cookie), CLIENT_ADDRESS, NOW)


@given(st.binary(max_size=40).filter(lambda cookie: len(cookie) != CLIENT_BYTES + SERVER_BYTES))
def test_cookie_of_the_wrong_length_is_rejected(cookie: bytes) -> None:
    """Cookie of the wrong length is rejected."""
    assert not is_valid_cookie(SECRET, cookie, CLIENT_ADDRESS, NOW)
