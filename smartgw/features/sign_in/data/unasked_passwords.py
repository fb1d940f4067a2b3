"""Keeps a `sign_in` password from the app where no entry asks for it, as on an exempt path.

Programs send their password with every request. However, a person may have the same name in the
app as at the gateway, and the app must receive its own password.
"""

from collections.abc import Iterable

from smartgw.base.header_names import LINE_NAMES
from smartgw.proxy.plugins.headers import HeaderChanges, change_request
from smartgw.proxy.plugins.passwords import CheckPassword
from smartgw.proxy.plugins.plugin import Outcome, Plugin
from smartgw.proxy.plugins.users import basic_credentials
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange


class AppPassword(Plugin):
    """Puts one request's withheld Authorization header back, if it matches none of some hashes.

    The header is removed first, so that it stays away if a check is throttled or never runs.
    """

    handles_responses = False
    depends_on = "whether the password is the gateway's or the app's"

    def __init__(self, lines: list[bytes], hashes: Iterable[str]) -> None:
        PluginEntry.__init__(self, "sign_in", "")
        name, password = basic_credentials(lines)
        self._lines = [line for line in lines if LINE_NAMES[line] == b"authorization"]
        self._checks = [
            CheckPassword(password, hashed, name or b"", is_login=False) for hashed in hashes
        ]

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        if self._checks:
            return self._checks.pop()
        change_request(exchange, routed, HeaderChanges((), [], self._lines))
        return None

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        return self.request(exchange, routed) if result is False else None
