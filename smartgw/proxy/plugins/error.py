"""The plugin `error`: other pages for the gateway's own errors."""

from typing import TYPE_CHECKING, Final

from smartgw.proxy.plugins.plugin import Ask, Plugin, PluginForm
from smartgw.proxy.plugins.respond import MAX_BODY, media_type
from smartgw.proxy.plugins.templates import reject_placeholders
from smartgw.routing.rules.routed import PluginResponse, Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

_STATUSES: Final = frozenset(map(str, range(400, 600)))


class ErrorPlugin(Plugin):
    """Replaces the body of errors by status. Status and reason stay."""

    responds = True

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._bodies: dict[int, bytes] = {}
        for status in settings:
            body = settings.text(status, MAX_BODY).encode()
            reject_placeholders(settings, status, body)
            if status in _STATUSES:
                self._bodies[int(status)] = body
            else:
                settings.refuse(status, 'is no status of an error: write one such as "503"')
        if not list(settings):
            settings.refuse("", 'has no page: write {"503": "<h1>..."}')

    def response(
        self, exchange: "Exchange", routed: Routed, response: PluginResponse
    ) -> Ask | None:
        body = self._bodies.get(response.status)
        if body is not None and response.reason is not None:
            response.body = body
            response.lines = [
                media_type(body) if line.startswith(b"Content-Type:") else line
                for line in response.lines
            ]
        return None
