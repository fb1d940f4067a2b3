"""The plugins `rewrite` and `redirect`: another path for the app, or for the client."""

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginForm, PluginRefusal
from smartgw.proxy.plugins.templates import Template
from smartgw.routing.rules.routed import PluginAnswer, Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

_REDIRECTS: Final = (301, 302, 303, 307, 308)


class RewritePlugin(Plugin):
    """Changes the path that the app gets. The query stays, unless `to` says another."""

    rewrites = True

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._to = Template(settings, url=False)

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        if exchange.request.target == b"*":
            return None
        routed.target = self._to.target(exchange, routed)
        return None if routed.target is not None else PluginRefusal(Reason.AMBIGUOUS_PATH)


class RedirectPlugin(Plugin):
    """Sends the client elsewhere."""

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._to = Template(settings, url=True)
        if self._to.copies_path and not self._to.has_query:
            self.advice = "a redirect drops the query string; add {query} to `to` to keep it"
        self._status = settings.number("status", 300, 399, 302)
        if self._status not in _REDIRECTS:
            settings.refuse("status", f"must be one of {', '.join(map(str, _REDIRECTS))}")

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        location = b"Location: " + self._to.location(exchange, routed)
        phrase = HTTPStatus(self._status).phrase.encode()
        return PluginAnswer(self._status, (b"Content-Type: text/plain", location), phrase + b"\n")
