"""The plugin `timeout`: another deadline for the response head."""

from typing import TYPE_CHECKING, Final

from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginForm
from smartgw.routing.rules.routed import Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

MAX_SECONDS: Final = 3_600


class TimeoutPlugin(Plugin):
    """Sets the seconds until the response head. The last such plugin counts."""

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._seconds = settings.number("seconds", 1, MAX_SECONDS)

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        routed.seconds = self._seconds
        return None
