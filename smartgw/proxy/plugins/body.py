"""The plugins `body_limit` and `timeout`, which bound the size and the duration of a request."""

from typing import TYPE_CHECKING, Final

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginForm, PluginRefusal
from smartgw.routing.rules.routed import Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

_MOST: Final = 1 << 50
MAX_SECONDS: Final = 3_600


class BodyPlugin(Plugin):
    """Rejects bodies over `max_bytes`. Streamed bodies are rejected once they exceed it."""

    guard = True

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._most = settings.number("max_bytes", 0, _MOST)

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        if routed.most is None or self._most < routed.most:
            routed.most = self._most
        if max(exchange.request.length, exchange.received) > self._most:
            return PluginRefusal(Reason.BODY_TOO_LARGE, too_large(self._most))
        return None


def too_large(most: int) -> str:
    """Return the error detail for an oversized body."""
    return f"the limit is {most:,} bytes"


class TimeoutPlugin(Plugin):
    """Sets the response header timeout. If there are several, the last one wins."""

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._seconds = settings.number("seconds", 1, MAX_SECONDS)

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        routed.seconds = self._seconds
        return None
