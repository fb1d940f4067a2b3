"""Selects the old or new rules for each request during a rollout.

The main routing table always reflects the shared state. Each rollout derives a second Snapshot from
it, so a rollback only has to drop that snapshot.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from smartgw.base.encryption import Encryptor
from smartgw.base.errors import ROUTING_ERRORS, Reason
from smartgw.base.hostnames import is_wildcard, split_hostname_key
from smartgw.features.rollouts.data.traffic import has_new_rules
from smartgw.proxy import edge, upstreams
from smartgw.proxy.app_rules import platform_plugins, with_compiled_rules
from smartgw.proxy.filters import Filters
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.routing.app_config import AppConfig, AppState
from smartgw.routing.canary import Canary, RolloutVariant
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.routing.table import AppUpdate, RoutingTable
from smartgw.telemetry.traffic_counts import VariantKey
from smartgw.transport.exchange import Exchange


class CanaryTable:
    """The routing table for one rollout. Create it in a thread, because it parses all rules.

    `before` is the rollout's previous table, whose parsed rules are reused.
    """

    def __init__(
        self,
        canary: Canary,
        table: RoutingTable,
        before: CanaryTable | None,
        encryptor: Encryptor | None,
    ) -> None:
        self._encryptor = encryptor
        self.canary = canary
        self.platform = (
            () if canary.platform is None else platform_plugins(canary.platform, encryptor)
        )
        self._rules = {app.app_id: (app.rules, app.secrets) for app in canary.apps}
        self.apps: dict[str, AppUpdate] = {
            app.app_id: with_compiled_rules(app, encryptor)
            if before is None
            else before.with_parsed_rules(app)
            for app in canary.apps
        }
        self._table = table
        self._cached: tuple[Snapshot, Snapshot] | None = None

    def with_parsed_rules(self, app: AppUpdate) -> AppUpdate:
        """Return an app with its parsed rules in its config, reusing unchanged rules."""
        if app.rules is None or (app.rules, app.secrets) != self._rules.get(app.app_id):
            return with_compiled_rules(app, self._encryptor)
        config = replace(app.config, rules=self.apps[app.app_id].config.rules)
        return replace(app, config=config, rules=None)

    def has_same_access(self, vhost: VirtualHost) -> bool:
        """Return False if an app's state or access changed after this table was built."""
        app = self.apps.get(vhost.app_id)
        if app is not None:
            return _access_settings(app.config) == _access_settings(vhost.config)
        # Deleting an app makes it public for as long as hosts announce it.
        remaining = self.snapshot().app(vhost.app_id)
        return remaining is None or _access_settings(remaining.config) == _access_settings(
            vhost.config
        )

    def snapshot(self) -> Snapshot:
        """Return the current routing table with the rollout's change applied."""
        base = self._table.snapshot
        if self._cached is None or self._cached[0] is not base:
            apps = [self._with_current_placement(app) for app in self.apps.values()]
            self._cached = base, self._table.variant(apps, self.canary.deleted)
        return self._cached[1]

    def _with_current_placement(self, app: AppUpdate) -> AppUpdate:
        """Apply the moves since this table was built, because a waiting write outlives them."""
        current = self._table.snapshot.app(app.app_id)
        if current is None or current.config.owner_epoch == app.config.owner_epoch:
            return app
        config = replace(
            app.config,
            owner=current.config.owner,
            owner_epoch=current.config.owner_epoch,
            moving_to=current.config.moving_to,
        )
        return replace(app, config=config)


class VariantChooser:
    """Chooses the old or new rules for each request.

    `count` is called with the variant key and whether the request failed.
    """

    def __init__(
        self,
        canaries: Sequence[CanaryTable],
        table: RoutingTable,
        filters: Filters,
        count: Callable[[VariantKey, bool], None],
    ) -> None:
        self._table = table
        self._filters = filters
        self._count = count
        self._by_app = {
            app_id: entry for entry in canaries for app_id in (*entry.apps, *entry.canary.deleted)
        }
        self._by_name = {
            name: entry
            for entry in canaries
            for app in entry.apps.values()
            for name in (app.label, *app.hostnames)
        }
        self._with_patterns = [
            entry
            for entry in canaries
            if any(_is_pattern(key) for app in entry.apps.values() for key in app.hostnames)
        ]
        self._platform_canary = next(
            (entry for entry in canaries if entry.canary.platform is not None), None
        )

    def sign_ins(self, app_id: str) -> list[PluginEntry]:
        """Return the `sign_in` entries of an app under the new rules."""
        platform = self._platform_canary and self._platform_canary.platform
        entries = [plugin for plugin in platform or () if plugin.signs_in]
        canary = self._by_app.get(app_id)
        app = None if canary is None else canary.apps.get(app_id)
        if app is not None and app.config.rules is not None:
            entries += app.config.rules.sign_ins
        return entries

    def choose(self, exchange: Exchange) -> RolloutVariant | None:
        """Return a request's variant, or None if no rollout affects it."""
        if exchange.forward_token is not None:
            return self._choose_for_forwarded(exchange.forward_token.app_id)
        self._filters.normalize_hostname(exchange)
        vhost = _requested_app(exchange, self._base_snapshot())
        # The new rules may give a suspended app's name to another app.
        suspended = vhost is not None and vhost.config.state is AppState.SUSPENDED
        app_canary = self._table_for_hostname(exchange)
        if vhost is not None:
            app_canary = app_canary or self._by_app.get(vhost.app_id)
        elif app_canary is not None and app_canary.canary.share:
            vhost = _requested_app(exchange, app_canary.snapshot())
        canaries = {entry for entry in (app_canary, self._platform_canary) if entry is not None}
        if vhost is None or not canaries:
            return None
        caller, cookie = self._filters.callers.claimed_consumer_id(exchange.request), None
        if caller is None:
            # Use the old `sticky` setting, so that the identity is stable across variants and
            # waves.
            caller, cookie = upstreams.split_identity(exchange, vhost)
        table, platform, keys = self._base_snapshot, self._filters.platform, []
        for entry in canaries:
            new = has_new_rules(entry.canary.rollout_id, caller, entry.canary.share)
            keys.append((entry.canary.rollout_id, entry.canary.step, new))
            if new and entry is app_canary and not suspended and entry.has_same_access(vhost):
                table = entry.snapshot
            if new and entry is self._platform_canary:
                platform = entry.platform
        return RolloutVariant(table, platform, cookie, keys, self._count_response)

    def _choose_for_forwarded(self, app_id: str) -> RolloutVariant | None:
        """Choose a forwarded request's variant. Only a new app needs the canary table."""
        app_canary = self._by_app.get(app_id)
        if app_canary is None or self._base_snapshot().app(app_id) is not None:
            return None
        return RolloutVariant(
            table=app_canary.snapshot, platform=(), cookie=None, keys=(), count=self._count_response
        )

    def _table_for_hostname(self, exchange: Exchange) -> CanaryTable | None:
        """Return the rollout whose new version of an app has the request's hostname, or None."""
        if not exchange.downstream.client_address.listener:
            label, _, base = exchange.hostname.partition(b".")
            name = label if base in self._base_snapshot().bases else exchange.hostname
            if name in self._by_name:
                return self._by_name[name]
        for entry in self._with_patterns:
            vhost = _requested_app(exchange, entry.snapshot())
            if vhost is not None and vhost.app_id in entry.apps:
                return entry
        return None

    def _base_snapshot(self) -> Snapshot:
        return self._table.snapshot

    def _count_response(
        self, keys: Sequence[VariantKey], status: int, reason: Reason | None
    ) -> None:
        if reason is Reason.APP_STARTING or reason is Reason.APP_SLEEPING:
            return  # says nothing about the rules
        for key in keys:
            self._count(key, status >= 500 or reason in ROUTING_ERRORS)


def _access_settings(config: AppConfig) -> tuple[object, ...]:
    access = config.access or OPEN_ACCESS
    return (
        config.state,
        config.owner,
        config.owner_epoch,
        config.moving_to,
        access.anyone,
        access.keys,
        access.sessions,
        access.issuers,
        access.internal,
    )


def _is_pattern(key: bytes) -> bool:
    """Return whether a hostname key is a wildcard or belongs to a named listener."""
    pattern, listener = split_hostname_key(key.decode())
    return listener is not None or is_wildcard(pattern)


def _requested_app(exchange: Exchange, snapshot: Snapshot) -> VirtualHost | None:
    """Return the app that a request resolves to in a snapshot, or None."""
    client, hostname = exchange.downstream.client_address, exchange.hostname
    if client.private:
        vhost = snapshot.lookup_internal(hostname) or snapshot.lookup_wildcard(hostname, True)
    else:
        vhost = snapshot.lookup(hostname, client.listener)
    if client.edge is None:
        return vhost
    scoped = edge.resolve_edge_request(exchange.request, vhost, snapshot)
    return None if scoped is None else scoped[0]
