"""The password form, which is on the API hostname so that an app's scripts cannot read it.

All apps share it. It therefore names the app's address and tenant, and has nothing else that an
app's owner can choose. Neither a password nor a failed attempt ever reaches the app.
"""

from html import escape
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.sign_in.data import browser
from smartgw.features.sign_in.data.tickets import PASSWORD_PATH, Ticket

_FORM: Final = """{error}<form method="post" action="{action}">
<input type="hidden" name="request" value="{request}">
<label for="username">Username</label>
<input id="username" name="username" value="{username}" autocomplete="username"
 autocapitalize="none" autocorrect="off" spellcheck="false" required{username_focus}>
<label for="password">Password</label>
<input id="password" name="password" type="password" autocomplete="current-password"
 required{password_focus}>
<button>Sign in</button>
</form>"""


def password_form(ticket: Ticket, sealed: str, username: str = "", error: str = "") -> bytes:
    """Render the form for a ticket, whose encrypted text is `sealed`."""
    tenant, _, hostname = ticket.audience
    owner = "" if tenant == DEFAULT_TENANT else f', which belongs to the tenant "{tenant}"'
    form = _FORM.format(
        error=error and f'<p role="alert">{escape(error)}</p>',
        action=PASSWORD_PATH,
        request=escape(sealed),
        username=escape(username),
        username_focus="" if username else " autofocus",
        password_focus=" autofocus" if username else "",
    )
    text = f"Enter your password for {ticket.origin}{owner}."
    return browser.page(f"Sign in to {hostname}", text, form)
