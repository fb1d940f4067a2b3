"""The headers that the gateway manages.

`transport/headers.py` removes or replaces these headers, and rules cannot change them.
"""

from collections.abc import Container, Sequence
from typing import Final

from smartgw_hosts.cache import KIB, Memo
from smartgw_hosts.http.syntax import normalize_header_name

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
RESERVED_HEADER_PREFIXES: Final = (b"x-smartgw-", b"x-failover-cluster")
"""Header name prefixes reserved for the gateway, in both requests and responses."""
RATE_LIMIT_PREFIXES: Final = (b"x-ratelimit-", b"ratelimit")
"""Prefixes of the rate limit headers, which only apps without a rate limit may set."""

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
LINE_NAMES: Final[Memo[bytes, bytes]] = Memo(
    lambda line: normalize_header_name(line[: line.index(b":")]),
    512 * KIB,
    lambda line: 2 * len(line),
)
"""The normalized name of each header line. Most lines recur across requests."""


def without_names(lines: list[bytes], groups: Sequence[Container[bytes]]) -> list[bytes]:
    """Return the header lines whose normalized name is not in any of the groups."""
    for names in groups:
        lines = [line for line in lines if LINE_NAMES[line] not in names]
    return lines


def is_managed_request_header(name: bytes) -> bool:
    """Return whether the gateway sets or removes this request header."""
    name = normalize_header_name(name)
    managed = name in HOP_BY_HOP or name in _CONTROL or name in _FORWARDING
    return managed or name.startswith((_CORS, *RESERVED_HEADER_PREFIXES))


def is_managed_response_header(name: bytes) -> bool:
    """Return whether the gateway sets or removes this response header."""
    name = normalize_header_name(name)
    managed = name in HOP_BY_HOP or name in _CONTROL
    return managed or name.startswith((_CORS, *RESERVED_HEADER_PREFIXES, *RATE_LIMIT_PREFIXES))
