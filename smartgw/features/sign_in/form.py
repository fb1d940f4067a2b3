"""The password form, which is on the API hostname so that an app's scripts cannot read it.

All apps share it. It therefore names the app's address and tenant, and has nothing else that an
app's owner can choose. Neither a password nor a failed attempt ever reaches the app.
"""

from html import escape
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.tickets import API_SIGN_OUT_PATH, Ticket

# Without an action, the browser keeps the fragment of the app's URL.
_FORM: Final = """{address}{error}<form method="post">
<input type="hidden" name="request" value="{request}">
<label for="username">Username</label>
<input id="username" name="username" value="{username}" autocomplete="username"
 autocapitalize="none" autocorrect="off" spellcheck="false" required{username_focus}>
<label for="password">Password</label>
<input id="password" name="password" type="password" autocomplete="current-password"
 required{password_focus}>
<button>Sign in</button>
</form>
<p>This browser stays signed in. On a shared computer, remember to
<a href="{sign_out}">sign out</a>.</p>"""


def password_form(ticket: Ticket, sealed: str, username: str = "", error: str = "") -> bytes:
    """Render the form for a ticket, whose encrypted text is `sealed`."""
    tenant = ticket.audience[0]
    owner = "" if tenant == DEFAULT_TENANT else f' of the tenant "{tenant}"'
    form = _FORM.format(
        error=error and f'<p role="alert">{escape(error)}</p>',
        address=browser.address(ticket.origin),
        sign_out=API_SIGN_OUT_PATH,
        request=escape(sealed),
        username=escape(username),
        username_focus="" if username else " autofocus",
        password_focus=" autofocus" if username else "",
    )
    return browser.page("Sign in", f"Enter your password for this app{owner}:", form)
