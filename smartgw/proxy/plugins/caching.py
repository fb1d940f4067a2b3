"""Prevents rules from making errors, rejections and private responses cacheable."""

import re
from typing import Final

from smartgw.base.header_names import LINE_NAMES
from smartgw.routing.rules.routed import PluginResponse, Routed

_NO_STORE: Final = b"Cache-Control: no-store"
_CACHING: Final = frozenset((b"expires", b"surrogate-control", b"edge-control", b"x-accel-expires"))
_DIRECTIVE: Final = re.compile(rb'[^\s,"]+(?:"[^"]*")?')
_SHARING: Final = (b"public", b"private", b"s-maxage")
_PERMANENT: Final = (404, 410)
"""Statuses of fixed responses that the author of the rules may want to have cached."""


def keep_uncacheable(routed: Routed, response: PluginResponse) -> None:
    """Restore `no-store` if plugins changed the caching headers of an error or a refusal."""
    if response.head is not None:
        return
    if response.reason is not None:
        original = [_NO_STORE]
    elif routed.answer is not None and _is_refusal(routed, response.status):
        original = _caching_lines(list(routed.answer.lines))
    else:
        return
    current = _caching_lines(response.lines)
    if current != original:
        response.lines = made_uncacheable(response.lines)


def made_private(lines: list[bytes]) -> list[bytes]:
    """Return response headers that let the browser cache as before, but no shared cache."""
    kept = []
    directives = [b"private"]
    for line in lines:
        name = LINE_NAMES[line]
        if name == b"cache-control":
            parts = _DIRECTIVE.findall(line, len(b"cache-control:"))
            directives += [part for part in parts if not part.lower().startswith(_SHARING)]
        elif name == b"expires" or not (name in _CACHING or name.endswith(b"cache-control")):
            kept.append(line)
    kept.append(b"Cache-Control: " + b", ".join(directives))
    return kept


def made_uncacheable(lines: list[bytes]) -> list[bytes]:
    """Return response headers that let no cache store the response."""
    caching = _caching_lines(lines)
    return [*(line for line in lines if line not in caching), _NO_STORE]


def _is_refusal(routed: Routed, status: int) -> bool:
    """Return whether a plugin's response denies access, as a login redirect does."""
    if status < 300 or status in _PERMANENT:
        return False
    return routed.next_plugin < len(routed.plugins) and routed.plugins[routed.next_plugin].guard


def _caching_lines(lines: list[bytes]) -> list[bytes]:
    # The suffix covers targeted headers such as CDN-Cache-Control (RFC 9213).
    return [
        line
        for line in lines
        if (name := LINE_NAMES[line]) in _CACHING or name.endswith(b"cache-control")
    ]
