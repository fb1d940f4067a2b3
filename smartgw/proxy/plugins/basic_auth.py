"""The plugin `basic_auth` (RFC 7617)."""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.header_names import LINE_NAMES
from smartgw.proxy.plugins.headers import HeaderChanges, change_request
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
from smartgw.routing.snapshot import reaches_tenant
from smartgw.transport.exchange import Exchange

_MAX_TEXT: Final = 200
_REMOVE_PASSWORD: Final = HeaderChanges(frozenset((b"authorization",)), [], [])


class BasicAuthPlugin(Plugin):
    """Requires HTTP Basic credentials.

    The app receives them too, unless they are the platform's and could reach a tenant.

    Attributes:
        users: The password hash of each user.
    """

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
        self.users = read_users(settings)
        self._passwords = Users(self.users)

    def admits(self) -> Admits:
        passwords = frozenset((name.decode(), hashed) for name, hashed in self.users.items())
        names = frozenset(name for name, _ in passwords)
        return Admits(credential="a password", allowed=names, passwords=passwords)

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        name, password = self._credentials(exchange, routed)
        if name is None:
            return self._refusal
        if self._hides_password(exchange):
            withhold_password(exchange, routed)
        return self._passwords.check(name, password)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if refusal := password_refusal(exchange, result, self._refusal):
            return refusal
        routed.user = self._credentials(exchange, routed)[0] or b""
        return None

    def _hides_password(self, exchange: Exchange) -> bool:
        return self.is_platform and exchange.vhost is not None and reaches_tenant(exchange.vhost)

    def _credentials(self, exchange: Exchange, routed: Routed) -> tuple[bytes | None, bytes]:
        """Return the username and password, even if they are already hidden from a tenant."""
        if self._hides_password(exchange) and routed.received is not None:
            return basic_credentials(routed.received.lines)
        return basic_credentials(exchange.request.lines)


def withhold_password(exchange: Exchange, routed: Routed) -> None:
    """Remove a request's Authorization header, but keep it for the platform's login services."""
    lines = [line for line in exchange.request.lines if LINE_NAMES[line] == b"authorization"]
    routed.withheld = (routed.withheld or []) + lines
    change_request(exchange, routed, _REMOVE_PASSWORD)
