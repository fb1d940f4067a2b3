"""Chooses a cheap key exchange group that needs no extra round trip, for servers and clients.

The client chooses the group, and OpenSSL accepts groups that cost the server up to 300 times as
much as X25519. Python can only restrict a context to a single group, so a listener has one context
for each of `GROUPS`, and selects it from the ClientHello.

Python cannot name the hybrid post-quantum group, and early releases of 3.11 cannot name X25519.
These groups get an unrestricted context, but only when OpenSSL is certain to select them.
"""

import contextlib
import ssl
from struct import Struct
from typing import Final

SECP256R1: Final = 23
"""The group that every client supports."""
_X25519, _X25519MLKEM768 = 29, 4588
_HANDSHAKE, _CLIENT_HELLO = 22, 1
_SERVER_NAME, _SUPPORTED_GROUPS, _KEY_SHARE = 0, 10, 51
_SESSION_TICKET, _SUPPORTED_VERSIONS = 35, 43
_TLS_1_3 = b"\x03\x04"
_RECORD_HEADER_BYTES: Final = 5
_MAX_RECORD_BYTES: Final = 1 << 14
"""Maximum size of a TLS record (RFC 8446 5.1). OpenSSL rejects a longer record by its header."""
_SESSION_ID_OFFSET: Final = _RECORD_HEADER_BYTES + 4 + 2 + 32
"""Size of the record header, the message header, the version and the random value."""
_unpack_pair: Final = Struct(">HH").unpack_from


def has_hello(data: bytes) -> bool:
    """Return whether the first TLS record is complete. Data that is not TLS counts as complete."""
    if data[:1] != b"\x16":
        return bool(data)
    size = int.from_bytes(data[3:5])
    return len(data) > _RECORD_HEADER_BYTES and (
        size > _MAX_RECORD_BYTES or len(data) >= _RECORD_HEADER_BYTES + size
    )


def read_hello(hello: bytes) -> tuple[int, bytes, bool]:
    """Return one of `GROUPS` for a client, its SNI name or b"", and whether it is stateless.

    A stateless client offers TLS 1.3 or session tickets, so OpenSSL does not cache its session.
    """
    shared, supported, name, is_stateless = _parse_hello(hello)
    return _choose_group(shared, supported), name, is_stateless


def _choose_group(shared: list[int], supported: list[int]) -> int:
    """Prefer the first group with a key share, because any other costs a round trip."""
    # An unrestricted context takes the first key share that it knows, however expensive.
    default = next((group for group in shared if group in _DEFAULT_GROUPS), None)
    for group in shared:
        if group in _NAMES or (group == default and group in GROUPS):
            return group
    return _X25519 if _X25519 in supported and _X25519 in _NAMES else SECP256R1


def restrict_key_exchange(context: ssl.SSLContext, group: int) -> None:
    """Prepare a context for the clients for which `read_hello` returns `group`."""
    if group in _NAMES:
        context.set_ecdh_curve(_NAMES[group])
    else:
        # TLS 1.2 ignores key shares, so its clients could choose any group.
        context.minimum_version = ssl.TLSVersion.TLSv1_3


def offer_key_exchange(context: ssl.SSLContext) -> None:
    """Make a client's first key share one that a gateway accepts.

    OpenSSL starts with the hybrid group or X25519, unless the system is configured otherwise.
    """
    if GROUPS.isdisjoint(_DEFAULT_SHARES[:1]):
        context.set_ecdh_curve(_NAMES[SECP256R1])


def _parse_hello(hello: bytes) -> tuple[list[int], list[int], bytes, bool]:
    """Return the groups with a key share, all supported groups, the name and `is_stateless`.

    All are empty or false if the message is malformed or spans several records.
    """
    shared: list[int] = []
    supported: list[int] = []
    name = b""
    is_stateless = False
    end = _RECORD_HEADER_BYTES + int.from_bytes(hello[3:5])
    complete = end == _RECORD_HEADER_BYTES + 4 + int.from_bytes(hello[6:9])
    complete = complete and end <= min(len(hello), _RECORD_HEADER_BYTES + _MAX_RECORD_BYTES)
    if not complete or hello[0] != _HANDSHAKE or hello[5] != _CLIENT_HELLO:
        return shared, supported, name, is_stateless
    offset = _SESSION_ID_OFFSET
    for width in (1, 2, 1):  # the session id, the cipher suites and the compression methods
        offset += width + int.from_bytes(hello[offset : offset + width])
    offset += 2
    while offset + 4 <= end:
        kind, size = _unpack_pair(hello, offset)
        offset += 4
        last = min(offset + size, end) - 1
        if kind == _SERVER_NAME:
            name = hello[offset + 5 : offset + size]  # after two lengths and a type (RFC 6066 3)
        elif kind == _SUPPORTED_GROUPS:
            supported = [
                int.from_bytes(hello[start : start + 2]) for start in range(offset + 2, last, 2)
            ]
        elif kind == _SESSION_TICKET:
            is_stateless = True
        elif kind == _SUPPORTED_VERSIONS and not is_stateless:
            versions = (hello[start : start + 2] for start in range(offset + 1, last, 2))
            is_stateless = _TLS_1_3 in versions
        elif kind == _KEY_SHARE:
            start = offset + 2
            while start + 4 <= last:
                group, length = _unpack_pair(hello, start)
                shared.append(group)
                start += 4 + length
        offset += size
    return shared, supported, name, is_stateless


def _default_hello() -> bytes:
    """Return OpenSSL's ClientHello, whose groups depend on its version and configuration."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    hello = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    return hello.read()


_DEFAULT_SHARES, _DEFAULT_GROUPS = _parse_hello(_default_hello())[:2]
_NAMES: Final = {SECP256R1: "prime256v1"}
with contextlib.suppress(ssl.SSLError, ValueError):
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ecdh_curve("X25519")
    _NAMES[_X25519] = "X25519"
GROUPS: Final = frozenset(_NAMES) | {_X25519, _X25519MLKEM768}.intersection(_DEFAULT_GROUPS)
"""The groups that clients can use, by number. The hybrid group requires OpenSSL 3.5."""
