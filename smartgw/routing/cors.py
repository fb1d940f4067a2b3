"""CORS: decides which origins may read an app's responses."""

import re
from typing import Final

from smartgw.routing.app_config import AppConfig
from smartgw_hosts.cache import KIB, Memo
from smartgw_hosts.http.syntax import is_token, split_header_list

MAX_AGE: Final = 600
"""Seconds for which browsers cache a preflight; fixed."""

EXPOSED: Final = (
    b"X-RateLimit-Limit",
    b"X-RateLimit-Remaining",
    b"X-RateLimit-Reset",
    b"RateLimit-Policy",
    b"RateLimit",
    b"Retry-After",
    b"X-Failover-Cluster",
    b"X-Smartgw-Request-Sent",
    b"X-Request-Id",
    b"Proxy-Status",
    b"X-Smartgw-Output-Cap",
    b"X-RateLimit-Identity-Remaining",
    b"X-RateLimit-Identity-Quota-Remaining",
    b"X-RateLimit-Limit-Tokens",
    b"X-RateLimit-Remaining-Tokens",
    b"X-RateLimit-Reset-Tokens",
    b"X-Should-Retry",
)
"""The gateway's response headers that scripts may read."""

# Always send Vary, even when the request has no Origin. Otherwise a cache could serve one origin's
# response to another (Fetch standard, "CORS protocol and HTTP caches").
VARY: Final = b"Vary: Origin"
# Credentials are always allowed, because apps list their trusted origins explicitly and most pages
# need the user's cookies.
_CREDENTIALS: Final = b"Access-Control-Allow-Credentials: true"
_EXPOSED: Final = b"Access-Control-Expose-Headers: " + b", ".join(EXPOSED)
_MAX_NAMES_BYTES = 4_096
"""Maximum size of the requested header names in a preflight."""
_MAX_VARY_NAMES = 64
"""Maximum header names in a Vary line that can be extended; otherwise a second line is added."""
# Most marked lines are cookies, which the first letter rules out without copying the line.
_LOWERCASE_BIT: Final = 0x20
_A: Final = 0x61
_V: Final = 0x76
_NAMES = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+(?:[ \t]*,[ \t]*[!#$%&'*+.^_`|~0-9A-Za-z-]+)*\Z")


def app_handles_cors(config: AppConfig) -> bool:
    """Return whether the app handles CORS itself. It does so unless its config lists origins."""
    return config.cors_passthrough or not config.origins


def allows(config: AppConfig, origin: bytes | None) -> bool:
    """Return whether pages from this origin may read the app's responses.

    `origin` is the value of the Origin header. `null` is never allowed, because any page can obtain
    it with a sandboxed frame or a local file.
    """
    return origin in config.origins and origin != b"null"


def preflight(config: AppConfig, origin: bytes, method: bytes, names: bytes) -> list[bytes]:
    """Return the header lines of the 204 response to a preflight.

    Args:
        method: the value of Access-Control-Request-Method.
        names: the value of Access-Control-Request-Headers, or empty.
    """
    # Vary only needs Origin, because responses to OPTIONS are not cacheable (RFC 9110 9.3.7).
    lines = [VARY, b"Access-Control-Max-Age: %d" % MAX_AGE]
    if allows(config, origin) and is_token(method):
        lines += [b"Access-Control-Allow-Origin: " + origin, _CREDENTIALS]
        # Echo the request, because browsers treat `*` literally with credentials (Fetch 4.9).
        lines.append(b"Access-Control-Allow-Methods: " + method)
        if len(names) <= _MAX_NAMES_BYTES and _NAMES.match(names):
            lines.append(b"Access-Control-Allow-Headers: " + names)
    return lines


def gateway_error_headers(config: AppConfig, origin: bytes | None) -> list[bytes]:
    """Return the CORS headers for a gateway error response.

    The config's origins apply even if the app handles CORS itself, because the app does not see
    these responses.
    """
    return [VARY, *_allow_headers(config, origin)]


def access_control_lines(lines: list[bytes]) -> list[bytes]:
    """Return the Access-Control-* lines among a response's header lines."""
    return [line for line in lines if line.lower().startswith(b"access-control-")]


def apply_config(
    config: AppConfig, origin: bytes | None, lines: list[bytes], marked: list[int]
) -> None:
    """Replace the CORS headers of an app's response with those from its config.

    Args:
        lines: the response's header lines, modified in place.
        marked: ascending indexes that include all Vary and Access-Control-* lines.
    """
    if app_handles_cors(config):
        return
    if not marked or not _extend_vary(lines, marked):
        lines.append(VARY)
    exposed = b""
    if marked:
        if origin is not None:
            exposed = _exposed(lines, marked)
        remove(config, lines, marked)
    lines += _allow_headers(config, origin, exposed)


def _allow_headers(config: AppConfig, origin: bytes | None, exposed: bytes = b"") -> list[bytes]:
    """Return the headers that let this origin read a response, if it is allowed to."""
    if origin is None or not allows(config, origin):
        return []
    return [b"Access-Control-Allow-Origin: " + origin, _CREDENTIALS, _EXPOSED + exposed]


def _exposed(lines: list[bytes], marked: list[int]) -> bytes:
    """Return the header names that the app itself exposes, each preceded by a comma."""
    names = b""
    for index in marked:
        line = lines[index]
        if line[0] | _LOWERCASE_BIT != _A:
            continue
        name, _, value = line.partition(b":")
        if name.lower() == b"access-control-expose-headers":
            value = value.strip(b" \t")
            if _NAMES.match(value):
                names += b", " + value
    return names


def remove(config: AppConfig, lines: list[bytes], marked: list[int]) -> None:
    """Remove an app's Access-Control-* headers, unless the app handles CORS itself.

    See `apply_config` for `marked`.
    """
    if app_handles_cors(config):
        return
    for index in reversed(marked):
        line = lines[index]
        if line[0] | _LOWERCASE_BIT == _A and line[:15].lower() == b"access-control-":
            del lines[index]


def _extend_vary(lines: list[bytes], marked: list[int]) -> bool:
    """Add Origin to the app's Vary header. Return False if there is no line to extend.

    A line with `*` stays unchanged, because some caches recognize only a lone `*`.
    """
    last, extended = -1, None
    for index in marked:
        line = lines[index]
        if line[0] | _LOWERCASE_BIT == _V and line[:5].lower() == b"vary:":
            with_origin = _WITH_ORIGIN[line]
            if with_origin == line:
                return True
            if with_origin is not None:
                last, extended = index, with_origin
    if extended is None:
        return False
    lines[last] = extended
    return True


def _with_origin(line: bytes) -> bytes | None:
    """Return a Vary line that includes Origin, or None if it has `*` or too many names."""
    value = line[5:].strip(b" \t")
    names = split_header_list(value.lower(), _MAX_VARY_NAMES + 1)
    if b"origin" in names:
        return line
    if b"*" in names or len(names) > _MAX_VARY_NAMES:
        return None
    return line + b", Origin" if value else VARY


_WITH_ORIGIN = Memo(_with_origin, 64 * KIB, lambda line: 2 * len(line))
