"""Connects the hosts feature to the gateway."""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.control.health.capacity import CounterWindow
from smartgw.control.live_status import HOST_FAULTS
from smartgw.features.apps.deleted import AppDeletions, was_deleted
from smartgw.features.apps.exposure import direct_access
from smartgw.features.apps.queries import POLICY_CHANGED, REASSIGNED, changed_apps, get_app
from smartgw.features.apps.records import POLICIES
from smartgw.features.hosts.api.drain import DrainApi
from smartgw.features.hosts.api.enrollments import ENROLLMENTS_API
from smartgw.features.hosts.api.hosts import HostsApi
from smartgw.features.hosts.api.pin import PinApi
from smartgw.features.hosts.cache import DiscoveryState, lag_findings
from smartgw.features.hosts.container_table import Tenancy
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.expiry import AppExpiry
from smartgw.features.hosts.known_hosts import KnownHosts, host_update, pool_settings
from smartgw.features.hosts.monitor import HostMonitor
from smartgw.features.hosts.notices import hosts_of, notice_for
from smartgw.features.hosts.problems import (
    HOST_CLOCK_SKEW,
    HOST_DUPLICATE,
    HOST_UNTRUSTED,
    HOSTS_OUTDATED,
    HOSTS_UNREACHABLE,
    TUNNELS_MISSING,
)
from smartgw.features.hosts.records import DRAINS, HostDrain
from smartgw.features.hosts.registration import Registrar
from smartgw.features.hosts.registry.discovery import Discovery
from smartgw.features.hosts.registry.records import HostRecord, HostState, KnownHost
from smartgw.features.hosts.siblings import SiblingRoutes
from smartgw.features.hosts.status import (
    discovery_families,
    host_sections,
    hosts_by_state,
    outdated_findings,
)
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.proxy.worker import topics
from smartgw.routing.table import HostUpdate
from smartgw.routing.tunnels import RECONNECT_SECONDS
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import StateUnavailable
from smartgw.state.nats_connection import outage_findings
from smartgw.state.placements import PLACED
from smartgw.telemetry.metrics import Family, by_label
from smartgw.telemetry.problem import Finding
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import RejectionReason
from smartgw_hosts.protocol.placement import MAX_NOTICE_HEADER_BYTES
from smartgw_hosts.tunnel.inventory import HOST_ID_PATTERN
from smartgw_hosts.version import own_release

_FORGERY_REASONS = (str(RejectionReason.BAD_SIGNATURE), str(RejectionReason.UNKNOWN_KEY))
"""How long a check may run before yielding to the event loop."""

_MAX_START_SECONDS = 60.0
"""How long a gateway counts as starting if it cannot reach NATS."""


class HostsFeature(Feature):
    """Hosts: discovery, enrollment, draining, and registering the apps that they announce."""

    api_tags = (
        Tag("enrollments", "Which hosts may serve which apps."),
        Tag("hosts", "The hosts of this cluster."),
    )
    path_parameters = (
        PathParameter(
            "host_id",
            "The host ID. A container's ID is `AGENT.NAME`, and only its agent is enrolled.",
            example="shop-1",
            pattern=f"^{HOST_ID_PATTERN}$",
        ),
        PathParameter("cluster", "The cluster ID.", example="eu-1"),
        PathParameter("token_id", "The token ID.", example="join-4f1c9a"),
    )

    problems = (
        HOST_CLOCK_SKEW,
        HOSTS_UNREACHABLE,
        HOSTS_OUTDATED,
        HOST_DUPLICATE,
        HOST_UNTRUSTED,
        TUNNELS_MISSING,
    )

    def __init__(
        self,
        context: Context,
        deletions: AppDeletions,
        *,
        tenancy_of: Callable[[ConfigState], Tenancy],
        has_tunnels: Callable[[], bool],
    ) -> None:
        super().__init__(context)
        settings = context.settings
        self._tenancy_of = tenancy_of
        self.state = DiscoveryState(settings, pool_settings(settings), has_tunnels)
        self.dialed = TunneledHosts(
            reconnect_timeout=RECONNECT_SECONDS,
            retention=settings.discovery.unhealthy_ttl,
            max_containers=settings.discovery.max_hosts,
        )
        self.known = KnownHosts(self.state, self.dialed, self._update, self._route)
        self.trust = EnrollmentRegistry(settings.cluster)
        self._pins = PinApi(context, self.known, self.dialed, self.trust)
        self.registrar = Registrar(
            context, self._pins, self.known, self.dialed, self.trust, self.tasks
        )
        self.known.with_served_apps = self.registrar.for_display
        self._applied: ConfigState | None = None
        self.known.unsettled = self.registrar.unsettled
        self._expiry = AppExpiry(context, self._pins, self.known, deletions)
        self._cached: Iterable[KnownHost] = ()
        self.monitor = HostMonitor(settings.cluster, context.changes.events, own_release())
        self.siblings = SiblingRoutes(context, self.known, self.dialed)
        self._forged = CounterWindow()
        self._awaiting_notice: set[str] = set()
        self._cluster_keys: tuple[PublicKey, ...] = ()
        self._refusing: set[str] = set()
        self._created_at = time.monotonic()
        self._confirmed_at: float | None = None

    def routes(self) -> Iterable[BoundOperation]:
        return (
            *HostsApi(self.context, self.known, self.dialed, self._is_app_closed).routes(),
            *DrainApi(self.context, self.known).routes(),
            *self._pins.routes(),
            *ENROLLMENTS_API.routes(self.context),
        )

    def is_hosted(self, app_id: str) -> bool:
        """Return whether a host announces an app, or is enrolled to serve it."""
        return self.known.is_announced(app_id) or app_id in self.trust.enrolled_apps()

    async def load(self) -> None:
        context = self.context
        self.registrar.configure()
        context.data_plane.handlers.subscribe(topics.HOST_UNREACHABLE, self.known.suspect)
        context.data_plane.handlers.subscribe(topics.WRITE_REFUSED, self._on_write_refused)
        self.known.discovery = Discovery(
            context.nats_client,
            self.state.pool,
            self.trust,
            prober=context.data_plane.local.pools,
            on_update=self.known.apply_announced,
            degraded=self._may_miss_heartbeats,
            on_late_host=context.nats.check_soon,
        )
        self._cached = await self.state.load(context.data_plane.local.pools.dialer.hosts)

    def _may_miss_heartbeats(self) -> bool:
        # If the buckets' leader reaches two machines that have lost each other, only the missing
        # reports show that. The heartbeats of the hosts at the other machine are lost as well.
        context = self.context
        return context.nats.degraded() or context.heartbeat.reports.has_missing(time.monotonic())

    async def start(self) -> None:
        assert self.known.discovery is not None, "not loaded"
        await self.known.discovery.start(self._cached)
        self._cached = ()
        self.state.start(lambda: self.context.readiness.discovery_complete)

    def configure(self) -> None:
        settings = self.context.settings
        self.registrar.configure()
        self.state.pool.configure(pool_settings(settings))
        self.dialed.configure(settings.discovery.unhealthy_ttl, settings.discovery.max_hosts)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self.dialed.set_tenancy(self._tenancy_of(state))
        if changed_apps(changed) or changed.of(POLICIES):
            self.registrar.on_apps(changed.of(REASSIGNED) | changed.of(POLICY_CHANGED))
        self.known.on_new_apps(_new_apps(self._applied, state, changed))
        self._applied = state
        if changed.of(DRAINS):
            cluster = self.context.settings.cluster
            self.known.apply_drains(
                {
                    drain.host_id: stored.time
                    for drain in state.listed_records(DRAINS, HostDrain)
                    if drain.cluster == cluster and (stored := state.stored(drain.key))
                }
            )
        if placed := changed.of(PLACED):
            candidates = (host.host_id for host in self.known.announcing(placed))
            affected = hosts_of(placed, filter(None, map(self.state.pool.record, candidates)))
            self._awaiting_notice.update(host.host_id for host in affected)
            self._send_notices()

    def _send_notices(self) -> None:
        """Challenge the hosts whose placements have changed, because challenges carry notices.

        Challenges are rate-limited, so `check` repeats this until each host has had one.
        """
        for host_id in list(self._awaiting_notice):
            host = self.state.pool.record(host_id)
            if host is None or host.state is not HostState.HEALTHY:
                self._awaiting_notice.discard(host_id)  # it is challenged before it serves again
            else:
                self.known.suspect(host_id)

    def notice_for(self, host_id: str) -> str:
        """Return the notice of placements for a challenge that is about to be sent to a host."""
        self._awaiting_notice.discard(host_id)
        host, confirmed_at = self.state.pool.record(host_id), self._confirmed_at
        age = None if confirmed_at is None else math.ceil(time.monotonic() - confirmed_at)
        return notice_for(self.context, host, MAX_NOTICE_HEADER_BYTES, confirmed_age=age)

    def _on_write_refused(self, host_id: str) -> None:
        if self.state.pool.record(host_id) is not None:
            self._refusing.add(host_id)

    async def _correct_guards(self) -> None:
        """Send a confirmed notice to the hosts that refused writes, in case theirs is wrong."""
        hosts, self._refusing = self._refusing, set()
        store, started = self.context.store, time.monotonic()
        if store is None:
            return
        try:
            await store.sync_with_quorum()
        except StateUnavailable:
            return  # this gateway may have missed a move, in which case the hosts are right
        self._confirmed_at = started
        self._awaiting_notice |= hosts
        self._send_notices()

    async def release_files(self) -> None:
        await self.state.stop()

    async def stop(self) -> None:
        if self.known.discovery is not None:
            await self.known.discovery.stop()
        await self.state.stop()

    def _may_stop(self, app_id: str) -> bool:
        """Return whether an app is temporary, suspended or retired, or may sleep."""
        reason = self.context.extensions.statuses.app(app_id).reason
        is_inactive = reason in ("tenant_suspended", "app_suspended", "app_retired")
        apps = self.context.apps
        return is_inactive or apps.is_temporary(app_id) or apps.may_sleep(app_id)

    def findings(self) -> Iterable[Finding]:
        context = self.context
        yield from outage_findings(context.nats_client, self.monitor.healthy)
        yield from self.state.faults()
        yield from self.siblings.findings()
        now = time.monotonic()
        starting = not context.readiness.complete and now < self._created_at + _MAX_START_SECONDS
        yield from lag_findings(self.context.data_plane.lag, now, starting=starting)

    async def check(self, now: float) -> Sequence[Finding]:
        context = self.context
        discovery = self.known.discovery
        assert discovery is not None, "not loaded"
        self.registrar.tick(now)
        await self.siblings.tick()
        self._expiry.tick(self.tasks, now)
        keys = context.view.own_keys
        if keys != self._cluster_keys and self._cluster_keys:
            # Hosts without a join token learn about a key rotation only from challenges.
            self._awaiting_notice.update(host.host_id for host in self.state.pool.records())
        self._cluster_keys = keys
        self._send_notices()
        if self._refusing and not self.tasks.running("write guards"):
            self.tasks.once(self._correct_guards(), name="write guards")
        self.monitor.forget_apps(context.apps.expects_hosts)
        faults = list(self.registrar.findings())
        faults += self.monitor.faults(
            may_stop=self._may_stop,
            skewed=discovery.clock_skew.status_records((), now),
            duplicates=[
                *discovery.duplicates.confirmed(now),
                *self.dialed.duplicates.confirmed(now),
            ],
            is_down=self._is_down_without_hosts,
        )
        faults += outdated_findings(
            self.monitor.outdated.values(), context.settings.cluster, own_release()
        )
        refused = self._rejection_counts()
        if forged := self._forged.increase(
            sum(refused.get(reason, 0) for reason in _FORGERY_REASONS), now
        ):
            facts = {
                "hosts": "some hosts",
                "why": f"{forged:,} NATS messages had a wrong key or signature in the last minute",
                "next": "Check the gateway log for the hosts, and restrict access to NATS.",
            }
            faults.append(Finding(HOST_UNTRUSTED, facts))
        return faults

    async def status(self) -> Mapping[str, Any]:
        return {
            "gateway": {"drained_hosts": sorted(self.known.drained)},
            "state": self.state.status(),
            "discovery": {
                "messages": self.context.nats_client.counters["messages"],
                "silent_hosts": len(self.state.pool.silent_hosts()),
                "refused": {
                    reason: count for reason, count in self._rejection_counts().items() if count
                },
            },
            **host_sections(self.known.all()),
        }

    def metrics(self) -> Iterable[Family]:
        yield hosts_by_state(self.known.all())
        yield by_label(
            "smartgw_discovery_messages_rejected_total",
            "Host discovery messages that were rejected.",
            "reason",
            self._rejection_counts(),
        )
        if self.known.discovery is not None:
            yield from discovery_families(self.known.discovery)

    def _is_down_without_hosts(self, app_id: str) -> bool:
        """Return whether `app_down` covers an app's unavailable hosts in this cluster."""
        status = self.context.extensions.statuses.app(app_id)
        is_ours = self.context.apps.owner(app_id) not in self.context.view.peers
        return is_ours and status.is_outage and status.reason in HOST_FAULTS

    def _is_app_closed(self, app_id: str) -> bool:
        store = self.context.store
        return store is not None and not direct_access(store.state, app_id).is_open

    def _rejection_counts(self) -> dict[str, int]:
        return {str(reason): count for reason, count in self.state.pool.counters.items()}

    def _update(self, host: HostRecord) -> HostUpdate:
        return host_update(
            host, self.known.drained, self.context.data_plane.local.pools.dialer.hosts
        )

    def _route(
        self, records: Sequence[HostRecord], updates: Sequence[HostUpdate], removed: Sequence[str]
    ) -> None:
        self.context.data_plane.apply(updates, removed)
        self.monitor.apply_changes(records, removed)
        self.registrar.on_hosts(records, removed)


def _new_apps(before: ConfigState | None, after: ConfigState, changed: StateDiff) -> Iterator[str]:
    """Yield the apps that have got another tenant, or that replace a deleted app."""
    if before is None:
        return
    for app_id in changed_apps(changed):
        is_new = get_app(before, app_id) is None and was_deleted(after, app_id)
        if (is_new or app_id in changed.of(REASSIGNED)) and get_app(after, app_id) is not None:
            yield app_id
