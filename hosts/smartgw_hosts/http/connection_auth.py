"""Detects authentication that applies to a connection instead of a request (RFC 4559 section 6).

After an NTLM or Negotiate login, the app treats every later request on that connection as the same
user. A proxy shares its connections among clients, so it must never reuse such a connection.
"""

import re
from collections.abc import Iterable
from typing import Final

_SCHEME: Final = rb"[ \t]*+(?:ntlm|negotiate|nego2|kerberos)\b"
_VALUE: Final = re.compile(rb"(?:^|,)" + _SCHEME, re.IGNORECASE)
_HEADER: Final = re.compile(rb"\n(?:proxy.)?authorization:(?:[^\r\n]*,)?" + _SCHEME, re.IGNORECASE)
_NAMES: Final = (b"authorization", b"proxy-authorization")


def authenticates_connection(head: bytes) -> bool:
    """Return whether an HTTP/1 request head may authenticate the entire connection."""
    return _HEADER.search(head) is not None


def without_connection_auth(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return HTTP/2 headers without credentials that could authenticate the connection.

    An HTTP/2 connection is shared by concurrent clients, so closing it after the request would be
    too late.
    """
    return [pair for pair in headers if pair[0] not in _NAMES or not _VALUE.search(pair[1])]
