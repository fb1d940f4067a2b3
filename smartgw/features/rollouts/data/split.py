"""Selects the old or new rules for each request during a rollout (contract 16.10).

The main routing table always reflects the shared state. Each rollout derives a second Snapshot from
it, so a rollback only has to drop that snapshot.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from smartgw.base.errors import Reason
from smartgw.base.telemetry.traffic_counts import SideKey
from smartgw.base.vault import Vault
from smartgw.features.rollouts.data.traffic import MISROUTED, has_new_rules
from smartgw.proxy import edge, upstreams
from smartgw.proxy.app_rules import platform_plugins, ruled
from smartgw.proxy.filters import Filters
from smartgw.routing.access_policy import OPEN
from smartgw.routing.canary import RolloutSide, Trial
from smartgw.routing.policy import AppPolicy, AppState
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.routing.table import AppUpdate, RoutingTable
from smartgw.transport.exchange import Exchange


class TrialTable:
    """The routing table for one rollout. Create it in a thread, because it parses all rules.

    `before` is the rollout's previous table, whose parsed rules are reused.
    """

    def __init__(
        self, trial: Trial, table: RoutingTable, before: "TrialTable | None", vault: Vault | None
    ) -> None:
        self._vault = vault
        self.trial = trial
        self.platform = () if trial.platform is None else platform_plugins(trial.platform, vault)
        self._rules = {app.app_id: (app.rules, app.secrets) for app in trial.apps}
        self.apps: dict[str, AppUpdate] = {
            app.app_id: ruled(app, vault) if before is None else before.ruled(app)
            for app in trial.apps
        }
        self._table = table
        self._made: tuple[Snapshot, Snapshot] | None = None

    def ruled(self, app: AppUpdate) -> AppUpdate:
        """Return an app with its parsed rules in its policy, reusing unchanged rules."""
        if app.rules is None or (app.rules, app.secrets) != self._rules.get(app.app_id):
            return ruled(app, self._vault)
        policy = replace(app.policy, rules=self.apps[app.app_id].policy.rules)
        return replace(app, policy=policy, rules=None)

    def has_facts_of(self, vhost: VirtualHost) -> bool:
        """Return False if an app's state or access changed after this table was built (16.3)."""
        app = self.apps.get(vhost.app_id)
        if app is not None:
            return _facts(app.policy) == _facts(vhost.policy)
        # A deleted app is open to everyone while hosts announce it.
        left = self.snapshot().app(vhost.app_id)
        return left is None or _facts(left.policy) == _facts(vhost.policy)

    def snapshot(self) -> Snapshot:
        """Return the current routing table with the rollout's change applied."""
        base = self._table.snapshot
        if self._made is None or self._made[0] is not base:
            self._made = base, self._table.variant(self.apps.values(), self.trial.gone)
        return self._made[1]


class SideChooser:
    """Chooses each request's variant. `count` receives its key and whether the request failed."""

    def __init__(
        self,
        trials: Sequence[TrialTable],
        table: RoutingTable,
        filters: Filters,
        count: Callable[[SideKey, bool], None],
    ) -> None:
        self._table = table
        self._filters = filters
        self._count = count
        self._by_app = {app_id: one for one in trials for app_id in (*one.apps, *one.trial.gone)}
        self._by_name = {
            name: one
            for one in trials
            for app in one.apps.values()
            for name in (app.label, *app.hostnames)
        }
        self._for_all = next((one for one in trials if one.trial.platform is not None), None)

    def choose(self, exchange: Exchange) -> RolloutSide | None:
        """Return a request's variant, or None if no rollout affects it."""
        if exchange.mark is not None:
            return self._of_forward(exchange.mark.app_id)
        self._filters.understand(exchange)
        vhost = _asked(exchange, self._old())
        # The new rules may give a suspended app's name to another app.
        suspended = vhost is not None and vhost.policy.state is AppState.SUSPENDED
        own = self._claiming(exchange.hostname)
        if vhost is not None:
            own = own or self._by_app.get(vhost.app_id)
        elif own is not None and own.trial.share:
            vhost = _asked(exchange, own.snapshot())
        trials = {one for one in (own, self._for_all) if one is not None}
        if vhost is None or not trials:
            return None
        caller, cookie = self._filters.callers.presume(exchange.request), None
        if caller is None:
            # Use the old `sticky` setting, so that the identity is stable across variants and
            # waves.
            caller, cookie = upstreams.known_as(exchange, vhost)
        table, platform, keys = self._old, self._filters.platform, []
        for one in trials:
            new = has_new_rules(one.trial.rollout_id, caller, one.trial.share)
            keys.append((one.trial.rollout_id, one.trial.step, new))
            if new and one is own and not suspended and one.has_facts_of(vhost):
                table = one.snapshot
            if new and one is self._for_all:
                platform = one.platform
        return RolloutSide(table, platform, cookie, keys, self._ended)

    def _of_forward(self, app_id: str) -> RolloutSide | None:
        """Handle a forwarded request, which needs the canary table only if its app is
        new (15.2).
        """
        own = self._by_app.get(app_id)
        if own is None or self._old().app(app_id) is not None:
            return None
        return RolloutSide(table=own.snapshot, platform=(), cookie=None, keys=(), count=self._ended)

    def _claiming(self, hostname: bytes) -> TrialTable | None:
        label, _, base = hostname.partition(b".")
        return self._by_name.get(label if base in self._old().bases else hostname)

    def _old(self) -> Snapshot:
        return self._table.snapshot

    def _ended(self, keys: Sequence[SideKey], status: int, reason: Reason | None) -> None:
        for key in keys:
            self._count(key, status >= 500 or reason in MISROUTED)


def _facts(policy: AppPolicy) -> tuple[object, ...]:
    terms = policy.terms or OPEN
    return policy.state, terms.anyone, terms.keys, terms.sessions, terms.issuers, terms.internal


def _asked(exchange: Exchange, snapshot: Snapshot) -> VirtualHost | None:
    """Return the app that a request resolves to in a snapshot, or None."""
    client, hostname = exchange.downstream.client_address, exchange.hostname
    named = snapshot.lookup_inside(hostname) if client.inside else snapshot.lookup(hostname)
    if client.edge is None:
        return named
    scoped = edge.scoped(exchange.request, named, snapshot)
    return None if scoped is None else scoped[0]
