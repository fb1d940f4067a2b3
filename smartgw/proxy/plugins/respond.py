"""The plugin `respond`: a fixed answer, for maintenance or closed paths."""

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginForm
from smartgw.proxy.plugins.templates import reject_placeholders
from smartgw.routing.rules.networks import Networks
from smartgw.routing.rules.routed import PluginAnswer, Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

MAX_BODY: Final = 65_536
_MAX_WAIT: Final = 30 * 86_400
_BODILESS: Final = (204, 205, 304)


class RespondPlugin(Plugin):
    """Answers all requests but those of some addresses."""

    guard = True

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        status = settings.number("status", 200, 599, 503)
        body = settings.text("body", MAX_BODY, _phrase(status)).encode()
        reject_placeholders(settings, "body", body)
        if status in _BODILESS:
            body = b""
        lines = [media_type(body)] if body else []
        if wait := settings.number("retry_after", 0, _MAX_WAIT, 0):
            lines.append(b"Retry-After: %d" % wait)
        self._answer = PluginAnswer(status, tuple(lines), body)
        self._passing = Networks()
        self._passing.read(settings, "except", allowed=True)

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        return None if self._passing.find(exchange.client) else self._answer


def media_type(body: bytes) -> bytes:
    """Return the Content-Type line of a text in rules. HTML begins with `<`, JSON with `{`."""
    first = body.lstrip()[:1]
    if first == b"{":
        return b"Content-Type: application/json"
    return b"Content-Type: text/%b; charset=utf-8" % (b"html" if first == b"<" else b"plain")


def _phrase(status: int) -> str:
    try:
        return f"{HTTPStatus(status).phrase}\n"
    except ValueError:
        return f"{status}\n"
