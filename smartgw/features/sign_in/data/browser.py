"""The cookies and pages of a sign-in.

Browsers accept a `__Host-` cookie only from its own hostname, so a sibling cannot plant one.
"""

from collections.abc import Mapping
from html import escape
from typing import Final

from smartgw.features.sign_in.data.tickets import ATTEMPT_SECONDS, digest
from smartgw.proxy.plugins.sign_in_cookies import COOKIE_PREFIX

SESSION_COOKIE: Final = f"{COOKIE_PREFIX}session"
ACCOUNT_PREFIX: Final = f"{COOKIE_PREFIX}user-"
"""Followed by an `account_id`. Each has its own session, because routes can list other users."""
_STATE_PREFIX: Final = f"{COOKIE_PREFIX}state-"
_MAX_STATE_BYTES: Final = 3_500
_MAX_EVICTIONS: Final = 16

PAGE_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; "
    "frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    # A page's URL may contain a code. "no-referrer" would also hide the consent form's Origin.
    "Referrer-Policy": "strict-origin",
}
_PAGE: Final = """<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<style>
main {{ font: 1rem/1.5 system-ui; max-width: 30rem; margin: 10vh auto; padding: 1rem }}
h1, p {{ overflow-wrap: anywhere }}
label, input {{ display: block; box-sizing: border-box; width: 100% }}
input {{ font: inherit; padding: .5rem; margin: .25rem 0 1rem }}
[role=alert] {{ border-left: .25rem solid #d33; padding-left: .75rem }}
button {{ font: inherit; padding: .5rem 1.5rem }}
</style>
<main><h1>{title}</h1><p>{text}</p>{action}</main>
</html>
"""


def page(title: str, text: str, action: str = "") -> bytes:
    """Render a page. `action` is HTML, and the other arguments are plain text."""
    html = _PAGE.format(title=escape(title), text=escape(text), action=action)
    return html.encode(errors="replace")


def set_cookie(name: str, value: str = "", seconds: int = 0) -> str:
    """Return a Set-Cookie value. The defaults delete the cookie."""
    return f"{name}={value}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite=Lax"


def state_name(value_digest: str) -> str:
    """Return the name of a state cookie. Each attempt has its own, so tabs do not interfere."""
    return _STATE_PREFIX + value_digest[:8]


def find_state(cookies: Mapping[str, str], value_digest: str) -> str | None:
    """Return the value of the state cookie with this digest, if the browser has it."""
    value = cookies.get(state_name(value_digest), "")
    return value if digest(value) == value_digest else None


def add_state(cookies: Mapping[str, str], value: str) -> list[str]:
    """Return Set-Cookie values that add a state cookie, and evict the oldest if space is short."""
    evictions = []
    size = len(value)
    for name, old in reversed(list(cookies.items())):
        if name == state_name(digest(old)):
            size += len(name) + len(old)
            if size > _MAX_STATE_BYTES:
                evictions.append(set_cookie(name))
    added = set_cookie(state_name(digest(value)), value, ATTEMPT_SECONDS)
    return [added, *evictions[-_MAX_EVICTIONS:]]
