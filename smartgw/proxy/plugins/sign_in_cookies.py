"""Separates the gateway's sign-in cookies from an app's, so that only the gateway reads them."""

from typing import Final

from smartgw.base.header_names import LINE_NAMES

COOKIE_PREFIX: Final = "__Host-smartgw-"
_MAX_COOKIES: Final = 256


def split_cookies(header: str) -> tuple[dict[str, str], list[str]]:
    """Split a Cookie header into the gateway's cookies by name, and the other pairs."""
    own = {}
    others = []
    for part in header.split(";", _MAX_COOKIES)[:_MAX_COOKIES]:
        # Stripping other whitespace would give the prefix to a cookie that a sibling has planted.
        pair = part.strip(" \t")
        if pair.startswith(COOKIE_PREFIX):
            name, _, value = pair.partition("=")
            own[name] = value
        elif pair:
            others.append(pair)
    return own, others


def split_cookie_lines(lines: list[bytes]) -> tuple[dict[str, str], list[bytes]]:
    """Return the gateway's cookies in a request's header lines, and the app's Cookie lines."""
    cookies: dict[str, str] = {}
    app_lines: list[bytes] = []
    for line in lines:
        if LINE_NAMES[line] != b"cookie":
            continue
        own, others = split_cookies(line[len(b"cookie:") :].decode("latin-1"))
        cookies.update(own)
        if others:
            # The line's type may mark it as never indexed (see http2_fields.py).
            app_lines.append(type(line)(b"Cookie: " + "; ".join(others).encode("latin-1")))
    return cookies, app_lines


def without_sign_in_cookies(lines: list[bytes]) -> list[bytes]:
    """Return a request's header lines with only the cookies that the app will receive."""
    _, app_lines = split_cookie_lines(lines)
    return [line for line in lines if LINE_NAMES[line] != b"cookie"] + app_lines
