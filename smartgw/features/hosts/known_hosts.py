"""Combines the hosts discovered through NATS and the hosts connected by tunnels into one table."""

import math
import time
from collections.abc import (
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Set,
)
from dataclasses import replace
from typing import Final

from smartgw.features.hosts.cache import DiscoveryState
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.registry.discovery import Discovery
from smartgw.features.hosts.registry.records import HostRecord, HostState, PoolSettings
from smartgw.routing.table import HostUpdate
from smartgw.routing.tunnels import TUNNEL
from smartgw.settings.gateway import Settings
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.messages import APP_UNRESPONSIVE, RejectionReason
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.shell import shell
from smartgw_hosts.tunnel.inventory import split_host_id

_REVOCATION_SECONDS: Final = 2.0
"""How long after an app's creation the hosts that lose their enrollment by it are revoked."""


class KnownHosts:
    """Tracks all hosts of a gateway and passes changes to the routing table.

    `route` receives the changed records, their routing updates and the IDs of removed hosts.
    `update` builds the routing update for a host.

    Attributes:
        drained: IDs of the hosts that an operator has drained.
        discovery: the discovery service, or None until it has been loaded.
        with_served_apps: moves the apps that a host does not serve to its `refused_apps`.
        unsettled: IDs of the hosts for which `with_served_apps` may change at any time.
        on_served: callbacks that get an app's ID as soon as it has its first healthy host.
    """

    def __init__(
        self,
        state: DiscoveryState,
        dialed: TunneledHosts,
        update: Callable[[HostRecord], HostUpdate],
        route: Callable[[Sequence[HostRecord], Sequence[HostUpdate], Sequence[str]], None],
    ) -> None:
        self.drained: set[str] = set()
        self._shared_drains: set[str] = set()
        self._drain_changed: dict[str, float] = {}
        """The monotonic time at which each host was last drained or undrained."""
        self.discovery: Discovery | None = None
        self.with_served_apps: Callable[[HostRecord], HostRecord] = lambda host: host
        self.unsettled: Set[str] = frozenset()
        self.on_served: list[Callable[[str], None]] = []
        self._followers: list[set[str]] = []
        self._routed_apps: dict[str, tuple[str, ...]] = {}
        self._routed_by_app: dict[str, set[str]] = {}
        self._announced_apps: dict[str, tuple[str, ...]] = {}
        self._announcers: dict[str, set[str]] = {}
        self._created_at: dict[str, float] = {}
        """When the announced apps were created or got their tenant, as far as this process saw."""
        self._state = state
        self._pool = state.pool
        self._dialed = dialed
        self._update = update
        self._route = route

    def all(self) -> Sequence[HostRecord]:
        """Return all hosts with their states, including drained ones."""
        return self._for_display(self.announced())

    def announced(self) -> list[HostRecord]:
        """Return all hosts with the apps that their enrollments match, whether served or not."""
        records = self._pool.records()
        if dialed := self._dialed.records():
            # If both tables have a host ID, the tunneled host is the one that gets requests.
            tunneled_ids = {entry.host_id for entry in dialed}
            records = [entry for entry in records if entry.host_id not in tunneled_ids]
            records += dialed
        return records

    def announcing(self, app_ids: Iterable[str]) -> list[HostRecord]:
        """Like `announced`, but only the hosts that name any of these apps, even in vain."""
        host_ids = {host_id for app_id in app_ids for host_id in self._announcers.get(app_id, ())}
        return [*filter(None, map(self._record, sorted(host_ids)))]

    def of_apps(self, app_ids: Iterable[str]) -> Sequence[HostRecord]:
        """Like `all`, but only the hosts that name any of these apps, even in vain."""
        return self._for_display(self.announcing(app_ids))

    def is_announced(self, app_id: str) -> bool:
        """Return whether a host announces an app that its enrollment matches."""
        return any(app_id in host.apps for host in self.announcing((app_id,)))

    def on_new_apps(self, app_ids: Iterable[str]) -> None:
        """Stop showing some apps with the revoked hosts of their namesakes or former tenants."""
        announced = [app_id for app_id in app_ids if app_id in self._announcers]
        self._created_at |= dict.fromkeys(announced, time.monotonic())
        for host in self.announcing(announced):
            if host.reason == RejectionReason.NOT_ENROLLED:
                self._reroute(host.host_id)

    def follow(self) -> set[str]:
        """Return a set that collects the IDs of changed hosts. Empty it with `take_changed`."""
        self._followers.append(set())
        return self._followers[-1]

    def take_changed(self, changed: set[str]) -> Iterator[tuple[str, HostRecord | None]]:
        """Yield the ID and the announced record of each changed host, or None if it is gone."""
        # Unsettled hosts can change without notice, so they stay in the set until they settle.
        changed.update(self.unsettled)
        for host_id in list(changed):
            if host_id not in self.unsettled:
                changed.discard(host_id)
            yield host_id, self._record(host_id)

    def _record(self, host_id: str) -> HostRecord | None:
        return self._dialed.record(host_id) or self._pool.record(host_id)

    def _publish(
        self, records: Sequence[HostRecord], updates: Sequence[HostUpdate], removed: Sequence[str]
    ) -> None:
        for changed in self._followers:
            changed.update((record.host_id for record in records), removed)
        for host_id in removed:
            self._index(host_id, ())
            named = self._announced_apps.get(host_id, ())
            _reindex(self._announced_apps, self._announcers, host_id, ())
            for app_id in named:
                if app_id not in self._announcers:
                    self._created_at.pop(app_id, None)
        for record in records:
            named = (*record.apps, *(app_id for app_id, _ in record.refused_apps))
            _reindex(self._announced_apps, self._announcers, record.host_id, named)
        for update in updates:
            self._index(update.host_id, update.apps if update.routed else ())
        self._route(records, updates, removed)
        # A local drain ends with its host, whereas a shared one also applies if the host returns.
        self.drained.difference_update(
            entry for entry in removed if entry not in self._shared_drains
        )
        for host_id in removed:
            if host_id not in self.drained:
                self._drain_changed.pop(host_id, None)

    def _index(self, host_id: str, apps: tuple[str, ...]) -> None:
        """Record the apps for which a host is healthy and not drained."""
        first_served = [app_id for app_id in apps if app_id not in self._routed_by_app]
        _reindex(self._routed_apps, self._routed_by_app, host_id, apps)
        for app_id in first_served:
            for listener in self.on_served:
                listener(app_id)

    def serving(self, app_id: str) -> Iterator[HostRecord]:
        """Yield the healthy, undrained hosts of an app."""
        records = filter(None, map(self._record, self._routed_by_app.get(app_id, ())))
        return (record for record in records if app_id in self.with_served_apps(record).apps)

    def _is_served_outside(self, app_id: str, host_ids: Collection[str]) -> bool:
        return any(record.host_id not in host_ids for record in self.serving(app_id))

    def apps_only_at(self, host_id: str, limit: int) -> list[str]:
        """Return those of the first apps of a host or its containers that no other host serves."""
        own = set(self._dialed.with_containers((host_id,)))
        apps = {app for host in filter(None, map(self.find, own)) for app in host.apps}
        return [app for app in sorted(apps)[:limit] if not self._is_served_outside(app, own)]

    def find(self, host_id: str) -> HostRecord | None:
        """Return a host, or None if it is unknown."""
        record = self._record(host_id)
        # A host with clock skew has no record, but `_for_display` adds one for it.
        found = self._for_display([] if record is None else [record])
        return next((entry for entry in found if entry.host_id == host_id), None)

    def as_served(self, host: HostRecord) -> HostRecord:
        """Return an announced host with the apps and the state that decide its routing."""
        served_apps = self.with_served_apps(host).apps
        return with_drain_state(replace(host, apps=served_apps), self.drained)

    def suspect(self, host_id: str) -> None:
        """Schedule a new verification of a host after a request to it has failed."""
        if self.discovery is not None:
            self.discovery.suspect(host_id)

    def drain(self, host_id: str, *, undo: bool) -> bool:
        """Drain or undrain a host on this gateway only. Return False if the host is unknown."""
        if self._record(host_id) is None:
            return False
        if undo == (host_id in self.drained):
            self._drain_changed[host_id] = time.monotonic()
        if undo:
            self.drained.discard(host_id)
        else:
            self.drained.add(host_id)
        self._reroute(host_id)
        return True

    def is_drained(self, host_id: str) -> bool:
        """Return whether a host or its agent is drained on this gateway."""
        return _drained_id(host_id, self.drained) is not None

    def apply_drains(self, drains: Mapping[str, float]) -> None:
        """Apply the drains in the shared state, which also cover hosts that join later.

        Args:
            drains: The Unix time at which each host was drained.
        """
        host_ids = set(drains)
        ended = self._shared_drains - host_ids
        started = host_ids - self._shared_drains
        self._shared_drains = host_ids
        self.drained -= ended
        self.drained |= started
        now = time.monotonic()
        for host_id in ended | started:
            if host_id in started:
                self._drain_changed[host_id] = now - max(0.0, time.time() - drains[host_id])
            elif self._record(host_id) is None:
                self._drain_changed.pop(host_id, None)
            else:
                self._drain_changed[host_id] = now
            self._reroute(host_id)

    def _reroute(self, host_id: str) -> None:
        """Pass a host and its containers to the routing table again, after a drain has changed."""
        if (record := self._dialed.record(host_id)) is not None:
            agent = self._dialed.agents.get(host_id)
            containers = agent.records.values() if agent else ()
            self.apply_tunneled([record, *containers], removed=[])
        elif (record := self._pool.record(host_id)) is not None:
            self.apply_announced([record], removed=[])

    def apply_announced(self, updates: Sequence[HostRecord], removed: Sequence[str]) -> None:
        """Apply host changes and removals reported through NATS."""
        left_pool = removed
        dialed = self._dialed
        if len(dialed) > 0:
            # A host ID is either announced or tunneled. Tunneled hosts are reported separately.
            updates = [entry for entry in updates if dialed.yield_to(entry)]
            removed = [host_id for host_id in removed if host_id not in dialed]
        routing_updates = [self._update(entry) for entry in updates]
        self._publish(updates, routing_updates, removed)
        self._state.changed(updates, left_pool)

    def apply_tunneled(self, updates: Sequence[HostRecord], removed: Sequence[str]) -> None:
        """Apply changes and removals of tunneled hosts."""
        # A tunneled host reports the gateway's address instead of its own, so never dial that
        # address.
        routing_updates = [
            replace(self._update(entry), address=TUNNEL, resolved=(), boot=0) for entry in updates
        ]
        self._publish([replace(entry, address="") for entry in updates], routing_updates, removed)
        # A removed host may have been hiding a host with the same ID that is announced on NATS.
        announced = [entry for entry in map(self._pool.record, removed) if entry is not None]
        if announced:
            self.apply_announced(announced, removed=[])

    def _for_display(self, records: list[HostRecord]) -> list[HostRecord]:
        """Add what the records themselves lack: refused apps, clock skew and drains."""
        records = [self.with_served_apps(record) for record in records]
        if self.discovery is not None:
            records = self.discovery.clock_skew.status_records(records, time.monotonic())
        if self._created_at:
            records = list(map(self._without_later_apps, records))
        if self.drained or self._drain_changed:
            records = [self._dated(with_drain_state(record, self.drained)) for record in records]
        return records

    def _without_later_apps(self, record: HostRecord) -> HostRecord:
        if record.reason != RejectionReason.NOT_ENROLLED or record.state is not HostState.UNHEALTHY:
            return record

        def is_older(app_id: str) -> bool:
            return self._created_at.get(app_id, -math.inf) + _REVOCATION_SECONDS < record.since

        return replace(
            record,
            apps=tuple(filter(is_older, record.apps)),
            refused_apps=tuple(item for item in record.refused_apps if is_older(item[0])),
        )

    def _dated(self, record: HostRecord) -> HostRecord:
        """Count a host's time in its state from when it was drained or undrained."""
        changed_id = _drained_id(record.host_id, self.drained) or _drained_id(
            record.host_id, self._drain_changed
        )
        if (changed := self._drain_changed.get(changed_id or "")) is None:
            return record
        is_undrained = record.state is HostState.HEALTHY and changed > record.since
        if is_undrained or record.state is HostState.DRAINED:
            return replace(record, since=changed)
        return record


def _reindex(
    by_host: dict[str, tuple[str, ...]],
    by_app: dict[str, set[str]],
    host_id: str,
    apps: tuple[str, ...],
) -> None:
    """Set a host's apps in an index and in its reverse."""
    if by_host.get(host_id, ()) == apps:
        return
    for app_id in set(by_host.pop(host_id, ())):
        by_app[app_id].remove(host_id)
        if not by_app[app_id]:
            del by_app[app_id]
    if apps:
        by_host[host_id] = apps
    for app_id in apps:
        by_app.setdefault(app_id, set()).add(host_id)


# Reasons for which all connections to an unhealthy host are closed.
_UNTRUSTED = frozenset(
    (
        RejectionReason.NOT_ENROLLED,
        RejectionReason.EXPIRED_ENROLLMENT,
        RejectionReason.WRONG_CLUSTER,
        RejectionReason.KEY_CHANGED,
    )
)


def host_update(
    record: HostRecord, drained: Collection[str], resolver: CachingResolver
) -> HostUpdate:
    """Build the routing table update for a host. Hosts in `drained` get no new callers."""
    healthy = record.state is HostState.HEALTHY
    is_drained = _drained_id(record.host_id, drained) is not None
    return HostUpdate(
        host_id=record.host_id,
        address=record.address,
        key=record.key,
        apps=record.apps,
        weight=record.weight,
        routed=healthy and not is_drained,
        cut=record.reason in _UNTRUSTED,
        resolved=resolver.cached_addresses(parse_address(record.address).host, record.host_id),
        granted=record.granted,
        drained=healthy and is_drained,
        http2=record.http2,
        one_spelling=record.one_spelling,
        version=record.version,
        region=record.region,
        deployment=record.deployment,
        policy=record.policy,
        boot=record.boot,
        unresponsive=record.reason == APP_UNRESPONSIVE,
    )


def with_drain_state(record: HostRecord, drained: Collection[str]) -> HostRecord:
    """Return a host's record for display, with a healthy drained host shown as `drained`."""
    drained_id = _drained_id(record.host_id, drained)
    if drained_id is None or record.state is not HostState.HEALTHY:
        return record
    undo = shell(t"smartgw hosts undrain {drained_id}")
    return replace(record, state=HostState.DRAINED, reason=f"by an operator; {undo}", detail="")


def _drained_id(host_id: str, drained: Collection[str]) -> str | None:
    """Return the ID under which a host is drained, which may be that of its agent, or None."""
    if host_id in drained:
        return host_id
    agent_id = split_host_id(host_id)[0]
    return agent_id if agent_id in drained else None


def pool_settings(settings: Settings) -> PoolSettings:
    """Return the settings for the pool of hosts."""
    discovery = settings.discovery
    return PoolSettings(
        heartbeat=discovery.heartbeat_interval,
        missed=discovery.max_missed_heartbeats,
        unhealthy_ttl=discovery.unhealthy_ttl,
        reverify=discovery.reverify_interval,
        skew=discovery.max_clock_skew,
        max_hosts=discovery.max_hosts,
    )
