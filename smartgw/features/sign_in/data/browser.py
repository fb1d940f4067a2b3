"""The cookies and pages of a sign-in.

Browsers accept a `__Host-` cookie only from its own hostname, so a sibling cannot plant one.
"""

import re
from collections.abc import Mapping
from html import escape
from typing import Final

from smartgw.features.sign_in.data.tickets import ATTEMPT_SECONDS, digest
from smartgw.proxy.plugins.sign_in_cookies import COOKIE_PREFIX

SESSION_COOKIE: Final = f"{COOKIE_PREFIX}session"
ACCOUNT_PREFIX: Final = f"{COOKIE_PREFIX}user-"
"""Followed by an account and its realm. Each has a session, because routes can list other users."""
LINK_COOKIE: Final = f"{ACCOUNT_PREFIX}link"
"""The session of the link that was opened last, so that links cannot fill the Cookie header."""
FRAMED_LINK_COOKIE: Final = f"{ACCOUNT_PREFIX}framed-link"
SIGNED_OUT: Final = "signed-out"
"""The value of `SESSION_COOKIE` that keeps the provider from signing the visitor right back in."""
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
# The colors are those of the dashboard's app.css.
_STYLE: Final = """
:root {
  --background: #f8f9fb; --surface: #fff; --surface-2: #f2f4f7; --border: #e2e5ea;
  --border-strong: #c9ced6; --text: #171a21; --muted: #596273; --accent: #2856d6;
  --critical: #b42025; --critical-bg: #fdeaea;
}
@media (prefers-color-scheme: dark) {
  :root {
    --background: #0e1014; --surface: #16191f; --surface-2: #1e222a; --border: #292e38;
    --border-strong: #414856; --text: #e8eaee; --muted: #9ba4b4; --accent: #8aabff;
    --critical: #ff8f8f; --critical-bg: #3a191b;
  }
}
* { box-sizing: border-box; margin: 0 }
body {
  display: grid; grid-template-columns: minmax(0, 25rem); place-content: center;
  min-height: 90vh; padding: 1rem; background: var(--background); color: var(--text);
  font: .9375rem/1.5 Inter, system-ui, sans-serif; overflow-wrap: anywhere;
}
main, form { display: grid; grid-template-columns: minmax(0, 1fr); gap: 1rem }
main {
  padding: clamp(1.25rem, 6vw, 2rem); background: var(--surface);
  border: 1px solid var(--border); border-radius: .625rem;
  box-shadow: 0 1px 2px rgb(16 24 40 / 5%);
}
h1 { font-size: 1.375rem; font-weight: 600; line-height: 1.25 }
p { color: var(--muted) }
a { color: var(--accent) }
label { margin-bottom: -.625rem; font-weight: 500 }
input, button, .button, .address, [role=alert] { padding: .5rem .75rem; border-radius: .375rem }
input {
  font: inherit; font-size: 1rem; color: inherit; background: var(--surface);
  border: 1px solid var(--border-strong);
}
button, .button {
  padding-block: .625rem; font: inherit; font-weight: 500; color: #fff; background: #2f5fe0;
  border: 0; text-align: center; text-decoration: none; cursor: pointer;
}
button:hover, .button:hover { background: #264fc0 }
:focus-visible { outline: 2px solid var(--accent); outline-offset: 1px }
.address { color: var(--text); background: var(--surface-2); font-weight: 500 }
[role=alert] { color: var(--critical); background: var(--critical-bg) }
"""
_PAGE: Final = """<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<style>{style}</style>
<main><h1>{title}</h1><p>{text}</p>{action}</main>
</html>
"""


def page(title: str, text: str, action: str = "") -> bytes:
    """Render a page. `action` is HTML, and the other arguments are plain text."""
    html = _PAGE.format(title=escape(title), style=_STYLE, text=escape(text), action=action)
    return html.encode(errors="replace")


def address(origin: str, *, is_link: bool = False) -> str:
    """Render an origin in full, so that a narrow screen breaks it between its labels."""
    text = re.sub(r"(?=\.)", "<wbr>", escape(origin))
    if is_link:
        text = f'<a href="{escape(origin)}/">{text}</a>'
    return f'<p class="address">{text}</p>'


def link(label: str, url: str, *, new_tab: bool = False) -> str:
    """Render a link that looks like a button."""
    target = ' target="_blank"' if new_tab else ""
    return f'<a class="button" href="{escape(url)}"{target}>{escape(label)}</a>'


def set_cookie(name: str, value: str = "", seconds: int = 0) -> str:
    """Return a Set-Cookie value. The defaults delete the cookie."""
    # Browsers send a partitioned cookie only below the top-level site where they received it.
    scope = "None; Partitioned" if name == FRAMED_LINK_COOKIE else "Lax"
    return f"{name}={value}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite={scope}"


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
