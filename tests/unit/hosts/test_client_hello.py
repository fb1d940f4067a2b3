"""The choice of a key exchange group for ClientHellos with several key shares."""

import pytest

from smartgw_hosts import key_exchange
from smartgw_hosts.key_exchange import read_hello

P256, P521, X25519, FFDHE2048, GREASE, HYBRID = 23, 25, 29, 256, 0x0A0A, 4588


def with_length(width: int, data: bytes) -> bytes:
    return len(data).to_bytes(width) + data


def hello(*groups: int) -> bytes:
    shares = b"".join(group.to_bytes(2) + with_length(2, b"key") for group in groups)
    extension = b"\0\x33" + with_length(2, with_length(2, shares))
    body = b"\3\3" + bytes(32) + b"\0" + b"\0\2\x13\1" + b"\1\0" + with_length(2, extension)
    return b"\x16\3\1" + with_length(2, b"\1" + with_length(3, body))


@pytest.mark.parametrize(
    ("shares", "expected"),
    [
        ((GREASE, HYBRID, X25519), X25519),
        ((FFDHE2048, X25519), P256),
        ((P521, X25519, P256), P256),
    ],
)
def test_unrestricted_context_is_used_only_if_its_first_share_is_cheap(
    monkeypatch: pytest.MonkeyPatch, shares: tuple[int, ...], expected: int
) -> None:
    """As on Debian 12, Python cannot name X25519, and OpenSSL lacks the hybrid group."""
    monkeypatch.setattr(key_exchange, "_NAMES", {P256: "prime256v1"})
    monkeypatch.setattr(key_exchange, "_DEFAULT_GROUPS", {P256, P521, X25519, FFDHE2048})
    assert read_hello(hello(*shares))[:2] == (expected, b"")
