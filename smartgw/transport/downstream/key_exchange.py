"""Limits the CPU time of a TLS key exchange (RFC 8446 4.2.7).

OpenSSL accepts groups that cost the server up to 300 times as much as X25519, and the client
chooses. Python can restrict a context to one group only, so the ClientHello decides which context a
client gets. All clients support at least one of the cheap groups.
"""

import contextlib
import ssl
from struct import Struct
from typing import Final

_SECP256R1, _X25519, _X25519MLKEM768 = 23, 29, 4588
GROUPS: Final = {_SECP256R1: "prime256v1"}
"""The groups that clients can use, by their numbers. A group without a name is OpenSSL's default
for clients that have it."""
# This takes OpenSSL 3, and a later Python than the 3.11.2 of Debian 12.
with contextlib.suppress(ssl.SSLError, ValueError):
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ecdh_curve("X25519")
    GROUPS[_X25519] = "X25519"
if ssl.OPENSSL_VERSION_INFO >= (3, 5):
    GROUPS[_X25519MLKEM768] = ""
_HANDSHAKE, _CLIENT_HELLO = 22, 1
_SERVER_NAME, _SUPPORTED_GROUPS, _KEY_SHARE = 0, 10, 51
_RECORD_HEAD: Final = 5
_MOST_BYTES: Final = 1 << 14
"""Maximum size of a record (RFC 8446 5.1). OpenSSL refuses a longer one by its head."""
_BEFORE_SESSION: Final = _RECORD_HEAD + 4 + 2 + 32
"""Bytes of the record head, the message head, the version and the random."""
_pair: Final = Struct(">HH").unpack_from


def restrict(context: ssl.SSLContext, group: int) -> None:
    """Restrict a context to one of `GROUPS`."""
    if name := GROUPS[group]:
        context.set_ecdh_curve(name)
    else:
        context.minimum_version = ssl.TLSVersion.TLSv1_3


def has_hello(data: bytes) -> bool:
    """Return whether the first TLS record is complete. What is none counts as complete."""
    if data[:1] != b"\x16":
        return bool(data)
    size = int.from_bytes(data[3:5])
    return len(data) > _RECORD_HEAD and (size > _MOST_BYTES or len(data) >= _RECORD_HEAD + size)


def read_hello(hello: bytes) -> tuple[int, bytes]:
    """Return the group for a client, and the server name that it sent, or b"".

    The group is its first one with a key share, or else the first one that it supports.
    """
    shared, supported, name = _offers(hello)
    for group in shared:
        if group in GROUPS:
            return group, name
    return _X25519 if _X25519 in supported and _X25519 in GROUPS else _SECP256R1, name


def _offers(hello: bytes) -> tuple[list[int], list[int], bytes]:
    """Return the groups of the key shares, all supported ones, and the server name.

    All are empty for a malformed message, and for one in several records.
    """
    shared: list[int] = []
    supported: list[int] = []
    name = b""
    end = _RECORD_HEAD + int.from_bytes(hello[3:5])
    whole = end == _RECORD_HEAD + 4 + int.from_bytes(hello[6:9])
    whole = whole and end <= min(len(hello), _RECORD_HEAD + _MOST_BYTES)
    if not whole or hello[0] != _HANDSHAKE or hello[5] != _CLIENT_HELLO:
        return shared, supported, name
    place = _BEFORE_SESSION
    for width in (1, 2, 1):  # the session id, the cipher suites and the compression methods
        place += width + int.from_bytes(hello[place : place + width])
    place += 2
    while place + 4 <= end:
        kind, size = _pair(hello, place)
        place += 4
        last = min(place + size, end) - 1
        if kind == _SERVER_NAME:
            name = hello[place + 5 : place + size]  # after two lengths and a type (RFC 6066 3)
        elif kind == _SUPPORTED_GROUPS:
            supported = [
                int.from_bytes(hello[start : start + 2]) for start in range(place + 2, last, 2)
            ]
        elif kind == _KEY_SHARE:
            start = place + 2
            while start + 4 <= last:
                group, length = _pair(hello, start)
                shared.append(group)
                start += 4 + length
        place += size
    return shared, supported, name
