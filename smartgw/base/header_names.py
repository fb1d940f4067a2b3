"""The header fields that belong to the gateway (contract 3.5).

`transport/headers.py` removes or replaces them. Rules cannot change them.
"""

from collections.abc import Container, Sequence
from typing import Final

from smartgw_hosts.http.syntax import name_as_read

# RFC 9110 7.6.1: for one connection only. Upgrade and Connection are the parser's own kinds.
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
"""Beginnings of the gateway's own names, in both directions."""
LIMITS: Final = (b"x-ratelimit-", b"ratelimit")
"""Beginnings of what an app may not say in the gateway's name (contract 6.2)."""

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
"""How many lines are remembered, and how long they may be."""


class _LineNames(dict[bytes, bytes]):
    """The name of each field line, as apps read it. Clients and apps repeat most of their lines."""

    def __missing__(self, line: bytes) -> bytes:
        name = name_as_read(line[: line.index(b":")])
        if len(line) <= _MAX_REMEMBERED:
            if len(self) >= _MAX_LINES:
                self.clear()
            self[line] = name
        return name


LINE_NAMES: Final = _LineNames()


def without_names(lines: list[bytes], groups: Sequence[Container[bytes]]) -> list[bytes]:
    """Return the lines whose name, as apps read it, is in none of the groups."""
    for names in groups:
        lines = [line for line in lines if LINE_NAMES[line] not in names]
    return lines


def ours_in_requests(name: bytes) -> bool:
    """Return whether the gateway sets or removes this request field."""
    name = name_as_read(name)
    ours = name in HOP_BY_HOP or name in _CONTROL or name in _FORWARDING
    return ours or name.startswith((_CORS, *RESERVED))


def ours_in_responses(name: bytes) -> bool:
    """Return whether the gateway sets or removes this response field."""
    name = name_as_read(name)
    ours = name in HOP_BY_HOP or name in _CONTROL
    return ours or name.startswith((_CORS, *RESERVED, *LIMITS))
