"""The headers that the gateway manages (contract 3.5).

`transport/headers.py` removes or replaces these headers, and rules cannot change them.
"""

from collections.abc import Container, Sequence
from typing import Final

from smartgw_hosts.http.syntax import name_as_read

# Hop-by-hop headers (RFC 9110 7.6.1). The parser handles Upgrade and Connection separately.
HOP_BY_HOP: Final = frozenset(
    (
        b"keep-alive",
        b"proxy-connection",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"proxy-authentication-info",
        b"http2-settings",
    )
)
RESERVED: Final = (b"x-smartgw-", b"x-failover-cluster")
"""Header name prefixes reserved for the gateway, in both requests and responses."""
LIMITS: Final = (b"x-ratelimit-", b"ratelimit")
"""Prefixes of the rate limit headers, which apps may not set (contract 6.2)."""

_CONTROL = frozenset(
    (
        b"host",
        b"content-length",
        b"transfer-encoding",
        b"connection",
        b"upgrade",
        b"expect",
        b"te",
        b"trailer",
        b"x-request-id",
    )
)
_FORWARDING = frozenset(
    (b"forwarded", b"via", b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto")
)
_CORS = b"access-control-"
_MAX_LINES, _MAX_REMEMBERED = 4_096, 200
"""The maximum number of cached header lines, and the maximum length of a cached line."""


class _LineNames(dict[bytes, bytes]):
    """Caches the normalized name of each header line, because most lines recur across requests."""

    def __missing__(self, line: bytes) -> bytes:
        name = name_as_read(line[: line.index(b":")])
        if len(line) <= _MAX_REMEMBERED:
            if len(self) >= _MAX_LINES:
                self.clear()
            self[line] = name
        return name


LINE_NAMES: Final = _LineNames()


def without_names(lines: list[bytes], groups: Sequence[Container[bytes]]) -> list[bytes]:
    """Return the header lines whose normalized name is not in any of the groups."""
    for names in groups:
        lines = [line for line in lines if LINE_NAMES[line] not in names]
    return lines


def ours_in_requests(name: bytes) -> bool:
    """Return whether the gateway sets or removes this request header."""
    name = name_as_read(name)
    ours = name in HOP_BY_HOP or name in _CONTROL or name in _FORWARDING
    return ours or name.startswith((_CORS, *RESERVED))


def ours_in_responses(name: bytes) -> bool:
    """Return whether the gateway sets or removes this response header."""
    name = name_as_read(name)
    ours = name in HOP_BY_HOP or name in _CONTROL
    return ours or name.startswith((_CORS, *RESERVED, *LIMITS))
