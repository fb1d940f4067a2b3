"""The pages on the API hostname that exchange a link for a session in its app.

The secret is in the link's fragment, which browsers send to no server, proxy or link preview. The
page that reads it is not on the app's hostname, where the app's service worker could replace it.
"""

from base64 import b64encode
from hashlib import sha256
from html import escape
from typing import Final

from smartgw.features.sign_in.data import browser

_READ_SECRET: Final = """
addEventListener("hashchange", () => location.reload());
const [form] = document.forms;
form.secret.value = location.hash.slice(1);
history.replaceState(null, "", location.pathname);
form.submit();
"""
_SUBMIT: Final = "document.forms[0].submit();"
_SCRIPTS: Final = " ".join(
    f"'sha256-{b64encode(sha256(script.encode()).digest()).decode()}'"
    for script in (_READ_SECRET, _SUBMIT)
)
FRAMEABLE_HEADERS: Final = browser.PAGE_HEADERS | {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; "
    f"script-src {_SCRIPTS}",
}
"""For the pages that have nothing to click. Whoever frames them has the link already."""


def reading_page() -> bytes:
    """Render the page that takes the secret out of the address bar, and posts it."""
    form = '<form method="post"><input type="hidden" name="secret"></form>'
    needs_script = "<noscript>This link needs JavaScript.</noscript>"
    return _opening(f"{form}{needs_script}<script>{_READ_SECRET}</script>")


def confirmation_page(origin: str, tenant: str, secret: str) -> bytes:
    """Render the page that names a destination which the operator does not control."""
    form = (
        f'<form method="post"><input type="hidden" name="secret" value="{escape(secret)}">'
        '<button name="confirmed" value="yes" autofocus>Continue</button></form>'
    )
    owner = tenant and f' of the tenant "{tenant}"'
    text = f"This link signs you in to an app{owner}:"
    return browser.page("Open this app?", text, browser.address(origin) + form)


def handover_page(callback_url: str) -> bytes:
    """Render the page that takes a code to the app.

    A redirect would either send the secret along, or be a GET that service workers answer from
    their cache.
    """
    form = f'<form method="post" action="{escape(callback_url)}"></form>'
    return _opening(f"{form}<script>{_SUBMIT}</script>")


def _opening(action: str) -> bytes:
    return browser.page("Opening the app", "You are being signed in.", action)
