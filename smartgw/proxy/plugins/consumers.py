"""The plugin `require_caller`: asks for a key or a token, though anyone may call the app."""

from typing import TYPE_CHECKING, Final

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginForm, PluginRefusal
from smartgw.routing.rules.routed import Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

NAME: Final = "require_caller"
_MAX_NAMES: Final = 1_000


class ConsumersPlugin(Plugin):
    """Lets only consumers pass: any, or those with one of these ids or groups.

    `proxy/auth/filter.py` has found out who calls, before the first plugin runs.

    The id of a key is its own. That of a token or a session is its issuer and its subject, with a
    space between.
    """

    guard = True

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._any = settings.flag("any")
        self._ids = frozenset(text for _, text in settings.texts("ids", _MAX_NAMES))
        self._groups = frozenset(text for _, text in settings.texts("groups", _MAX_NAMES))
        if not (self._any or self._ids or self._groups or settings.faults):
            settings.refuse("", 'must name who may pass: {"any": true}, or ids or groups')

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        consumer = exchange.consumer
        if consumer is None:
            return None if exchange.inside else PluginRefusal(Reason.UNAUTHORIZED)
        if self._any or consumer.text in self._ids or consumer.groups & self._groups:
            return None
        return PluginRefusal(Reason.NOT_ALLOWED, "this page is not for this caller")
