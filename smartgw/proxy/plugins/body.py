"""The plugins `body_limit` and `timeout`, which bound the size and the duration of a request."""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginRefusal, PluginSettings
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange

_MAX_LIMIT_BYTES: Final = 1 << 50
MAX_SECONDS: Final = 3_600


class BodyLimitPlugin(Plugin):
    """Rejects bodies over `max_bytes`. Streamed bodies are rejected once they exceed it."""

    guard = True

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._max_bytes = settings.number("max_bytes", 0, _MAX_LIMIT_BYTES)

    def admits(self) -> Admits | None:
        return None  # the limit is the same for every caller

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        if routed.max_body_bytes is None or self._max_bytes < routed.max_body_bytes:
            routed.max_body_bytes = self._max_bytes
        if max(exchange.request.length, exchange.received) > self._max_bytes:
            return PluginRefusal(Reason.BODY_TOO_LARGE, body_limit_detail(self._max_bytes))
        return None


def body_limit_detail(max_bytes: int) -> str:
    """Return the error detail for an oversized body."""
    return f"the limit is {max_bytes:,} bytes"


class TimeoutPlugin(Plugin):
    """Sets the response header timeout. If there are several, the last one wins."""

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._seconds = settings.number("seconds", 1, MAX_SECONDS)

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        routed.timeout = self._seconds
        return None
