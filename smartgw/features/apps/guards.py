"""Lists the guards that restrict who may call an app.

Both the check for lost guards and the check for routes that skip another app's guards use these
lists, so that they agree on what a guard is. Plugins that only enforce a limit are left out.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from smartgw.routing.rules.document import Route
from smartgw.routing.rules.plugin_entry import NOBODY, Admits, PluginEntry
from smartgw.routing.rules.table import RouteTable

_STATUS_UPSTREAM: Final = "status upstream"


@dataclass(frozen=True, slots=True, eq=False)
class Guard:
    """A plugin or upstream that keeps callers out. `route` is empty if it covers the whole app."""

    name: str
    text: str
    admits: Admits
    route: str

    def is_as_strict_as(self, old: Guard) -> bool:
        """Return whether this guard admits only callers that `old`, of the same kind, admits."""
        return self.text == old.text or self.admits.is_within(old.admits)


def plugin_guards(plugins: Iterable[PluginEntry], route: str = "") -> list[Guard]:
    """Return the guards among the plugins of a route or of a whole app."""
    return [
        Guard(plugin.name, plugin.text, admits, route)
        for plugin in plugins
        if (admits := plugin.admits()) is not None
    ]


def route_guards(table: RouteTable, route: Route) -> list[Guard]:
    """Return a route's own guards, without those of the whole app."""
    guards = plugin_guards(route.plugins, route.name)
    if table.is_blocked(route):
        guards.append(Guard(_STATUS_UPSTREAM, _STATUS_UPSTREAM, NOBODY, route.name))
    return guards
