"""The plugin `limit`: a rate limit of its own for some requests."""

import hashlib
from typing import TYPE_CHECKING, Final

from smartgw.base.errors import Reason, counted
from smartgw.proxy.limits.span import Span
from smartgw.proxy.plugins.plugin import Ask, Outcome, Plugin, PluginForm, PluginRefusal
from smartgw.routing.rules.routed import Routed
from smartgw.transport.limit_headers import LimitFields, LimitPolicy

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

_MOST: Final = 1_000_000
_LONGEST: Final = 3_600


class Charge(Ask):
    """Charges a request to its caller's window.

    The result is the seconds until the next request is allowed, 0 if this one is.

    Attributes:
        key: names the window among those of the app.
        span: its length.
    """

    def __init__(self, key: str, requests: int, span: Span) -> None:
        self.key = key
        self.requests = requests
        self.span = span


class LimitPlugin(Plugin):
    """Allows each caller so many requests in any `window` seconds.

    All routes of an app with the same entry share the count, so that another spelling of a path
    does not give a second one.
    """

    guard = True

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        requests = settings.number("requests", 1, _MOST)
        seconds = settings.number("window", 1, _LONGEST)
        key = hashlib.sha256(settings.entry.encode()).hexdigest()[:16]
        self._seconds = seconds
        self._charge = Charge(key, requests, Span.of(seconds))

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        return self._charge

    def told(self, exchange: "Exchange", routed: Routed, result: object) -> Outcome:
        if result == 0:
            return None
        assert isinstance(result, int)
        most, seconds = self._charge.requests, self._seconds
        exchange.wait = result
        exchange.limits = LimitFields(LimitPolicy("route", most, seconds), most, result)
        detail = (
            f"the limit here is {counted(most, 'request')} in {seconds} s; the next one fits in "
            f"{result} s"
        )
        return PluginRefusal(Reason.RATE_LIMITED, detail)
