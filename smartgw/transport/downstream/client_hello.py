"""Reads a ClientHello before OpenSSL does, to select the context in which the handshake begins."""

from struct import Struct
from typing import Final

_HANDSHAKE, _CLIENT_HELLO = 22, 1
_SERVER_NAME, _SESSION_TICKET, _SUPPORTED_VERSIONS = 0, 35, 43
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


def read_hello(hello: bytes) -> tuple[bytes, bool]:
    """Return a client's SNI name or b"", and whether the client is stateless.

    A stateless client offers TLS 1.3 or session tickets, so OpenSSL does not cache its session.
    The results are empty and false if the message is malformed or spans several records.
    """
    name = b""
    is_stateless = False
    end = _RECORD_HEADER_BYTES + int.from_bytes(hello[3:5])
    complete = end == _RECORD_HEADER_BYTES + 4 + int.from_bytes(hello[6:9])
    complete = complete and end <= min(len(hello), _RECORD_HEADER_BYTES + _MAX_RECORD_BYTES)
    if not complete or hello[0] != _HANDSHAKE or hello[5] != _CLIENT_HELLO:
        return name, is_stateless
    offset = _SESSION_ID_OFFSET
    for width in (1, 2, 1):  # the session id, the cipher suites and the compression methods
        offset += width + int.from_bytes(hello[offset : offset + width])
    offset += 2
    while offset + 4 <= end:
        kind, size = _unpack_pair(hello, offset)
        offset += 4
        if kind == _SERVER_NAME:
            name = hello[offset + 5 : offset + size]  # after two lengths and a type (RFC 6066 3)
        elif kind == _SESSION_TICKET:
            is_stateless = True
        elif kind == _SUPPORTED_VERSIONS and not is_stateless:
            last = min(offset + size, end) - 1
            versions = (hello[start : start + 2] for start in range(offset + 1, last, 2))
            is_stateless = _TLS_1_3 in versions
        offset += size
    return name, is_stateless
