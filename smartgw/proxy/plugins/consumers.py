"""The `require_caller` plugin, which requires a key or token on an otherwise public app."""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginRefusal, PluginSettings
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange

NAME: Final = "require_caller"
_MAX_NAMES: Final = 1_000


class RequireCallerPlugin(Plugin):
    """Admits only authenticated consumers, optionally limited to certain IDs or groups.

    `proxy/auth/filter.py` identifies the caller before the first plugin runs. An API key is
    identified by its key ID, and a token or session by its issuer and subject, separated by a
    space.
    """

    guard = True

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._any = settings.flag("any")
        self._ids = frozenset(text for _, text in settings.texts("ids", _MAX_NAMES))
        self._groups = frozenset(text for _, text in settings.texts("groups", _MAX_NAMES))
        if not (self._any or self._ids or self._groups or settings.errors):
            settings.refuse(
                "", 'must specify the allowed callers: set {"any": true}, ids or groups'
            )

    def admits(self) -> Admits:
        allowed = {f"id {name}" for name in self._ids} | {f"group {name}" for name in self._groups}
        if self._any:
            allowed.add("any caller")
        return Admits(credential="an API key or a JWT", allowed=frozenset(allowed))

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        consumer = exchange.consumer
        if consumer is None:
            return None if exchange.private else PluginRefusal(Reason.UNAUTHORIZED)
        if self._any or consumer.text in self._ids or consumer.groups & self._groups:
            return None
        return PluginRefusal(Reason.NOT_ALLOWED, "this caller is not allowed to access this route")
