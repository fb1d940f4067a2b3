"""Keeps the routing table and URL upstreams of one process up to date.

The table is updated in slices that leave time for requests. Few apps have URL upstreams, so their
pools and health checks are imported and created on first use.
"""

import asyncio
import time
from collections.abc import Collection, Mapping
from typing import Final

from smartgw.base.os import memory
from smartgw.proxy.app_rules import platform_plugins
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.change_queue import SLICE_SECONDS, ChangeQueue, Update
from smartgw.routing.app_config import DEFAULT_CONFIG, AppConfig, AppState
from smartgw.routing.clusters.placement import is_pinned_in_place
from smartgw.routing.clusters.recent_moves import MissedMoves
from smartgw.routing.rules.document import UrlUpstream
from smartgw.routing.snapshot import Snapshot
from smartgw.routing.table import AppUpdate, HostUpdate, PlatformUpdate, RoutingTable
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.pools import Pools
lazy from smartgw.transport.upstream.url_checks import UrlChecks
lazy from smartgw.transport.upstream.url_pool import UrlPools


class UrlUpstreams:
    """Manages the pools and health checks for active apps' URL upstreams."""

    def __init__(self, pools: Pools, table: RoutingTable) -> None:
        self._host_pools = pools
        self._table = table
        self._pools: UrlPools | None = None
        self._checks: UrlChecks | None = None
        self._variants: Mapping[str, Mapping[str, AppUpdate]] = {}

    def pools(self) -> UrlPools:
        """Return the connection pools."""
        if self._pools is None:
            self._pools = UrlPools(self._host_pools)
        return self._pools

    def find(self, address: str) -> HostPool | None:
        """Return the pool for a URL, if it has been used."""
        return None if self._pools is None else self._pools.find(address)

    def scored(self) -> list[HostPool]:
        """Return the pools that have a score for any app."""
        return [] if self._pools is None else self._pools.scored()

    async def failing(self, _: None) -> list[tuple[str, str]]:
        """Answer `topics.FAILING_URLS`."""
        return [] if self._pools is None else self._pools.failing()

    def refresh(self, app_id: str) -> None:
        """Update the checks of an app's registered rules and of their variants."""
        self._watch(app_id, self._table.registration(app_id))
        for name, apps in self._variants.items():
            if app_id in apps:
                self._watch(f"{app_id}\0{name}", apps[app_id])

    def set_variants(self, variants: Mapping[str, Mapping[str, AppUpdate]]) -> None:
        """Set the routing table variants whose URLs are also checked, as apps by id per variant."""
        previous, self._variants = self._variants, variants
        for name, apps in {**previous, **variants}.items():
            for app_id, app in apps.items():
                self._watch(f"{app_id}\0{name}", app if name in variants else None)

    def close(self) -> None:
        """Stop the checks and close the connections."""
        for part in (self._checks, self._pools):
            if part is not None:
                part.close()

    def _watch(self, watcher: str, app: AppUpdate | None) -> None:
        if app is None or app.config.rules is None or not self._is_served(app):
            if self._checks is not None:
                self._checks.unwatch(watcher)
            return
        upstreams = app.config.rules.upstreams.values()
        checked = [
            (upstream, app.config.networks_for(upstream.urls))
            for upstream in upstreams
            if isinstance(upstream, UrlUpstream) and upstream.check
        ]
        if self._checks is None and checked:
            self._checks = UrlChecks(self._host_pools, self.pools())
        if self._checks is not None:
            self._checks.watch(watcher, app.tenant, checked)

    def _is_served(self, app: AppUpdate) -> bool:
        return app.config.state is AppState.ACTIVE and not self._table.is_suspended(app.app_id)


POLL_SECONDS: Final = 0.005
"""The interval of polls that wait for a change to take effect."""
_MANY_HOSTS: Final = 8
"""While at least this many hosts are pending, garbage collection skips the table."""


class TableUpdater:
    """Subscribes to hosts and apps, and gives the proxy each new snapshot.

    It is the `ChangeTarget` of `changes`.
    """

    def __init__(
        self, settings: Settings, proxy: Proxy, server: Listener, handlers: topics.Handlers
    ) -> None:
        self.table = RoutingTable(settings.base_domains, settings.hostnames)
        self.encryptor = load_encryptor(settings)
        self.changes = ChangeQueue(self, self.table, self.encryptor)
        self.urls = UrlUpstreams(proxy.targets.pools, self.table)
        proxy.targets.waiter.set_host_lookup(self.table.hosts_of)
        self._proxy = proxy
        self._server = server
        self._platform = proxy.filters.platform
        self._moves: dict[str, tuple[AppConfig, AppConfig]] = {}
        self._pins: dict[str, str] = {}
        self._complete = False
        self._step_timer: asyncio.TimerHandle | None = None
        self._settling = memory.BulkChangeFreezer()
        self._rebuilding = memory.RebuildFreezer(time.monotonic())
        handlers.subscribe(topics.HOSTS, self._update_hosts)
        handlers.subscribe(topics.APPS, self.changes.stage)
        handlers.subscribe(topics.APPS_COMMITTED, self.changes.submit)
        handlers.subscribe(topics.COMPLETE, self._set_complete)
        handlers.subscribe(topics.MISSED_MOVES, self._set_missed_moves)
        handlers.subscribe(topics.RECENT_MOVES, server.token_verifier.set_recent_moves)
        handlers.subscribe(topics.RECENT_CHANGES, server.token_verifier.set_recent_changes)
        self._publish(self.table.snapshot)

    @property
    def snapshot(self) -> Snapshot:
        """The routing table that new requests use."""
        return self._proxy.targets.snapshot

    async def wait_until_applied(self) -> None:
        """Wait until everything registered so far is applied to requests."""
        changes = self.changes
        sequence = changes.next_sequence - 1
        while not (changes.loaded and changes.has_published(sequence)):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    def configure(self, settings: Settings) -> None:
        """Apply changed base domains and hostnames."""
        self._publish(self.table.rename(settings.base_domains, settings.hostnames))

    async def stop(self) -> None:
        """Abandon all changes that are not active yet."""
        await self.changes.stop()
        if self._step_timer is not None:
            self._step_timer.cancel()

    def _update_hosts(self, changes: Mapping[str, HostUpdate | None]) -> None:
        """Apply host changes. Removals take effect immediately, and additions incrementally."""
        updates, removed = topics.partition(changes)
        pools = self._proxy.targets.pools
        restarts = self._proxy.targets.waiter.restarts
        self._flush()
        for host in updates:
            restarts.host_changed(self.table.entry(host.host_id), host, pools.loop.time())
        self._publish(self.table.apply(updates, removed))
        for host_id in removed:
            restarts.forget(host_id)
            # Close its connections now, because a later revocation would go unnoticed.
            pools.update_host(host_id, None, abort=True)
        for host in updates:
            pools.dialer.cache_addresses(host)
            pools.update_host(host.host_id, self.table.entry(host.host_id), host.cut)
            pools.restrict(host.host_id, host.may_serve)
            if host.unresponsive:
                pools.move_reads(host.host_id)

    def _set_complete(self, complete: bool) -> None:
        self._complete = complete
        # An app whose registration is still being processed must not be reported as unknown.
        caught_up = self.snapshot.complete or self.changes.idle
        self._publish(self.table.set_complete(complete and caught_up))

    def force_suspended(self, app_ids: Collection[str], *, forced: bool) -> None:
        """Suspend apps regardless of their registration, or stop doing so."""
        self._publish(self.table.force_suspended(app_ids, forced=forced))
        for app_id in app_ids:
            self.urls.refresh(app_id)

    def stage_update(self, changed_id: str, update: Update | None) -> None:
        """Process an update whose rules are compiled. It takes effect with `publish_apps`."""
        self._flush()
        self._stage_move(changed_id, update)
        if update is None:
            self.table.register((), (changed_id,))
        elif isinstance(update, PlatformUpdate):
            self._platform = platform_plugins(update, self.encryptor)
        else:
            self.table.register((update,), ())
        self.urls.refresh(changed_id)
        self._settling.record(1)

    def publish_apps(self) -> None:
        """Activate all updates from `stage_update`."""
        self._proxy.set_platform_plugins(self._platform)
        snapshot = self.table.publish()
        replaced, self.table.replaced = self.table.replaced, []
        memory.free_incrementally(replaced)
        if self._complete and not snapshot.complete:
            snapshot = self.table.set_complete(True)
        self._publish(snapshot)
        self._apply_moves()

    def _stage_move(self, app_id: str, update: Update | None) -> None:
        """Remember the update for `_apply_moves` if it is a pin, or a step of a move."""
        registered = self.table.registration(app_id)
        before = DEFAULT_CONFIG if registered is None else registered.config
        after = update.config if isinstance(update, AppUpdate) else DEFAULT_CONFIG
        if after.moving_to is not None or before.moving_to is not None:
            if (after.moving_to, after.owner_epoch) != (before.moving_to, before.owner_epoch):
                self._moves[app_id] = before, after
        elif registered is not None and after.owner_epoch > before.owner_epoch:
            if after.owner is not None and is_pinned_in_place(before, after):
                self._pins[app_id] = after.owner
            else:
                # The old writes must also end after a takeover, or a move that this gateway missed.
                self._moves[app_id] = before, after

    def _apply_moves(self) -> None:
        """Pause and resume writes, in the same step in which the routing table changes."""
        fence = self._proxy.targets.fence
        fence.expire()
        pins, self._pins = self._pins, {}
        if pins:
            fence.pin(pins, self._proxy.targets.view.own_id, self._server.exchanges())
        moves, self._moves = self._moves, {}
        pausing = {
            app_id: after.owner_epoch
            for app_id, (before, after) in moves.items()
            if after.moving_to is not None or before.moving_to is None
        }
        if pausing:
            fence.pause(pausing, self._server.exchanges(), self._server.relays)
        for app_id, (before, after) in moves.items():
            if after.moving_to is None and fence.is_paused(app_id):
                fence.resume(app_id, moved=after.owner != before.owner)

    def _set_missed_moves(self, missed: MissedMoves) -> None:
        self._proxy.targets.fence.set_missed(missed, self._server.exchanges())
        for relay in list(self._server.relays):
            app = self.snapshot.app(relay.app_id)
            if app is not None and app.config.owner_epoch < missed.epoch_of(app.app_id):
                relay.go_away()
                relay.close()

    def _publish(self, snapshot: Snapshot) -> None:
        self._proxy.set_snapshot(snapshot)
        entries = self.table.host_count + len(snapshot.apps) + len(snapshot.internal)
        self._server.overload.table_changed(entries, is_state_loaded=self.changes.loaded)
        if self.table.behind and self._step_timer is None:
            pause = SLICE_SECONDS if self._server.accepting else 0
            self._step_timer = asyncio.get_running_loop().call_later(pause, self._step)

    def _step(self) -> None:
        self._step_timer = None
        self._flush()
        self._publish(self.table.step())
        much_left = self.table.waiting >= _MANY_HOSTS
        self._rebuilding.record(len(self.snapshot.apps), time.monotonic(), large_backlog=much_left)

    def _flush(self) -> None:
        """Flush pending responses, so that they are not delayed by table updates."""
        self._proxy.flush_queue.flush_all()
