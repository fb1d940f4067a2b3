"""The `ip_filter` plugin, which allows or denies clients by IP address."""

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginRefusal, PluginSettings
from smartgw.routing.rules.networks import Networks
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange


class IpFilterPlugin(Plugin):
    """Rejects clients by IP address. If `allow` is set, unlisted addresses are rejected."""

    guard = True

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._networks = Networks()
        self._allow_by_default = not self._networks.read(settings, "allow", allowed=True)
        if not self._networks.read(settings, "deny", allowed=False) and self._allow_by_default:
            settings.refuse("", "has no addresses; set allow or deny")

    def admits(self) -> Admits:
        allowed = self._networks.listed(allowed=True)
        return Admits(
            anonymous_callers="the networks that ip_filter admits need no credential",
            anyone=self._allow_by_default or self._networks.allows_everyone(),
            allowed=allowed or frozenset(["any address"]),
            denied=self._networks.listed(allowed=False),
        )

    def allows(self, client: str) -> bool:
        """Return whether an IP address may pass."""
        allowed = self._networks.find(client)
        return self._allow_by_default if allowed is None else allowed

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        return None if self.allows(exchange.client) else PluginRefusal(Reason.IP_DENIED)
