"""The plugin `basic_auth` (RFC 7617)."""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.passwords import Users, password_refusal
from smartgw.proxy.plugins.plugin import (
    Outcome,
    Plugin,
    PluginRefusal,
    PluginSettings,
)
from smartgw.proxy.plugins.users import basic_credentials, read_users
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange

_MAX_TEXT: Final = 200


class BasicAuthPlugin(Plugin):
    """Requires HTTP Basic credentials, which are also passed on to the app."""

    guard = True
    prompts = True
    depends_on = "whether the password is correct"

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        realm = settings.text("realm", _MAX_TEXT, "login")
        if not realm.isprintable() or not realm.isascii() or '"' in realm or "\\" in realm:
            settings.refuse("realm", "must be plain ASCII without quotes")
        challenge = f'WWW-Authenticate: Basic realm="{realm}", charset="UTF-8"'
        self._refusal = PluginRefusal(
            Reason.PASSWORD_REQUIRED, lines=(challenge.encode("ascii", "replace"),)
        )
        self._hashes = read_users(settings)
        self._users = Users(self._hashes)

    def admits(self) -> Admits:
        passwords = frozenset((name.decode(), hashed) for name, hashed in self._hashes.items())
        names = frozenset(name for name, _ in passwords)
        return Admits(credential="a password", allowed=names, passwords=passwords)

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        name, password = basic_credentials(exchange.request.lines)
        if name is None:
            return self._refusal
        return self._users.check(name, password)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if refusal := password_refusal(exchange, result, self._refusal):
            return refusal
        routed.user = basic_credentials(exchange.request.lines)[0] or b""
        return None
