"""The connection pools and health checks of upstreams that rules name by URL (contract 15.10).

Few apps have such rules, so both parts are imported and created on first use.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from smartgw.routing.policy import AppState
from smartgw.routing.rules.document import OtherUrls
from smartgw.routing.table import AppUpdate, RoutingTable
from smartgw.transport.upstream.pool import Pools

if TYPE_CHECKING:
    from smartgw.transport.upstream.url_checks import UrlChecks
    from smartgw.transport.upstream.url_pool import UrlPools


class UrlUpstreams:
    """Checks the URLs of the apps that are served."""

    def __init__(self, pools: Pools, table: RoutingTable) -> None:
        self._host_pools = pools
        self._table = table
        self._pools: UrlPools | None = None
        self._checks: UrlChecks | None = None
        self._variants: Mapping[str, Mapping[str, AppUpdate]] = {}

    def pools(self) -> "UrlPools":
        """Return the connection pools."""
        if self._pools is None:
            from smartgw.transport.upstream.url_pool import UrlPools

            self._pools = UrlPools(self._host_pools)
        return self._pools

    def refresh(self, app_id: str) -> None:
        """Update the checks of an app's registered rules and of their variants."""
        self._watch(app_id, self._table.registration(app_id))
        for name, apps in self._variants.items():
            if app_id in apps:
                self._watch(f"{app_id}\0{name}", apps[app_id])

    def set_variants(self, variants: Mapping[str, Mapping[str, AppUpdate]]) -> None:
        """Also check the URLs of named variants of the routing table, each with its apps by id."""
        before, self._variants = self._variants, variants
        for name, apps in {**before, **variants}.items():
            for app_id, app in apps.items():
                self._watch(f"{app_id}\0{name}", app if name in variants else None)

    def close(self) -> None:
        """Stop the checks and close the connections."""
        for part in (self._checks, self._pools):
            if part is not None:
                part.close()

    def _watch(self, watcher: str, app: AppUpdate | None) -> None:
        if app is None or app.policy.rules is None or not self._is_served(app):
            if self._checks is not None:
                self._checks.unwatch(watcher)
            return
        upstreams = app.policy.rules.upstreams.values()
        checked = [one for one in upstreams if isinstance(one, OtherUrls) and one.check]
        if self._checks is None and checked:
            from smartgw.transport.upstream.url_checks import UrlChecks

            self._checks = UrlChecks(self._host_pools, self.pools())
        if self._checks is not None:
            self._checks.watch(watcher, app.tenant, app.policy.networks, checked)

    def _is_served(self, app: AppUpdate) -> bool:
        return app.policy.state is AppState.ACTIVE and not self._table.is_suspended(app.app_id)
