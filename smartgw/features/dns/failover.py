"""Keeps the addresses of GATEWAYS records in line with the gateways' health.

The gateway that holds a lease stores each change as an ordinary zone write. All name servers
therefore agree on the records and the serial, and nothing changes while the shared
state is unavailable.
"""

import asyncio
import logging
import time
from collections.abc import Iterator
from typing import Any, Final

from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MISSING_SECONDS, GatewayReport
from smartgw.features.dns.catalog import Version
from smartgw.features.dns.pool import Member, PoolTracker, of_type, select
from smartgw.features.dns.problems import DNS_FAILOVER_STALLED
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.settings import DnsConfig
from smartgw.state.interface import ChangeRefused, Conflict, StateUnavailable
from smartgw.state.lease import LEASE_TTL_SECONDS, LeaderLease
from smartgw.telemetry.problem import Finding
from smartgw.telemetry.readiness import Phase
from smartgw_dns.zones.declarations import (
    ADDRESS_TYPES,
    Addresses,
    addresses_of,
    declarations,
    set_addresses,
)
from smartgw_dns.zones.edits import Change, EditRefused, ZoneRule, edit
from smartgw_dns.zones.records import PREFER_OWNER
from smartgw_dns.zones.zone import Entry, RRset, text_of
from smartgw_hosts.tasks import BackgroundService

WITHDRAW_SECONDS: Final = LEASE_TTL_SECONDS + 5.0
"""How long a draining gateway waits to be removed from DNS. The lease may have to expire first."""
PROPAGATION_SECONDS: Final = 2.0
"""Time allowed for a change to reach the other gateways."""
STALLED_SECONDS: Final = 60.0
"""How long an address may wait for its removal before this is reported as a problem."""

_log = logging.getLogger(__name__)


class DnsFailover(BackgroundService):
    """Reports this gateway's public addresses, and updates the zones if it holds the lease."""

    def __init__(self, context: Context, nameserver: Nameserver) -> None:
        self._context = context
        self._nameserver = nameserver
        self._addresses = context.settings.section(DnsConfig).public_addresses
        self._tracker = PoolTracker()
        self._pool: tuple[Member, ...] = ()
        self._reported_status = ""
        self._knows_all_gateways = False
        self._lease: LeaderLease | None = None
        self._checked: object = None
        self._error = ""
        self._stalled: tuple[bytes, float] | None = None
        self._drain_started: float | None = None
        self._cached_until = 0.0

    def start(self) -> None:
        """Start following the reports. Call it before the heartbeat starts."""
        context = self._context
        if (store := context.store) is not None:
            state = context.settings.state
            self._lease = LeaderLease(
                store.requests, state.bucket, state.replicas, context.heartbeat.name, key="dns"
            )
            context.heartbeat.on_report.append(self._record)

    def report(self) -> dict[str, Any]:
        """Return this gateway's fields of its `DnsReport`."""
        if not self._addresses:
            return {}
        self._reported_status = self._status()
        return {"addresses": self._addresses, "status": self._reported_status}

    def check(self, now: float) -> None:
        """Update the pool, and start an update of the zones if needed. Call once a second."""
        context = self._context
        heartbeat = context.heartbeat
        if self._addresses and self._status() != self._reported_status:
            heartbeat.report_soon()
        if context.drain.phase is Phase.SERVING:
            self._drain_started = None
        listening = heartbeat.listening(now)
        self._pool = self._tracker.update(now, listening)
        if listening is not None and listening.until - listening.since >= MISSING_SECONDS:
            self._knows_all_gateways = True
        # In a handover, the process that does not report cannot see its own gateway's status.
        informed = self._knows_all_gateways and heartbeat.reporting and self._pool
        if listening is None or not informed or not self._nameserver.declaring:
            self._stalled = None
            self._checked = None
            return
        if self._tracker.is_overdue(now, listening):
            heartbeat.report_soon()  # the echo of this report proves that NATS is not at fault
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._update(), name="dns failover")

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if an address should have been removed from a zone long ago."""
        if self._stalled is not None and time.monotonic() - self._stalled[1] >= STALLED_SECONDS:
            why = self._error or "the gateway that updates the zones disagrees with this gateway"
            yield Finding(DNS_FAILOVER_STALLED, {"zone": text_of(self._stalled[0]), "why": why})

    def initial_addresses(self, entry: Entry, declaration: RRset) -> Addresses:
        """Return the addresses for a new declaration. Thread-safe. Raises EditRefused."""
        if not (pool := self._pool):
            raise EditRefused(ZoneRule.NO_PUBLIC_ADDRESSES, entry.owner)
        return select(pool, None, self._preferred_cluster(entry, declaration))

    def known_addresses(self) -> Addresses:
        """Return the addresses of all gateways, whether or not they are ready."""
        addresses = sorted({address for member in self._pool for address in member.addresses})
        return {rdtype: tuple(of_type(addresses, rdtype)) for rdtype in ADDRESS_TYPES}

    def _status(self) -> str:
        if self._context.drain.phase is not Phase.SERVING:
            return "draining"
        return "ready" if self._context.readiness.ready else "unready"

    def _record(self, report: GatewayReport) -> None:
        if not report.tenants and report.bucket == self._context.settings.state.bucket:
            self._tracker.record(report, time.monotonic())

    # ---- updating the zones ----

    async def _update(self) -> None:
        context = self._context
        assert self._lease is not None, "only a gateway with a store has a pool"
        try:
            leads = await self._lease.claim()
            self._error = ""
        except StateUnavailable as error:
            self._error = str(error)
            leads = False
        inputs = (
            leads,
            self._pool,
            context.state.revision,
            self._nameserver.zones.catalog,
            context.view.clusters,
        )
        if inputs == self._checked:
            return
        self._checked = inputs
        stalled = None
        for origin in list(self._nameserver.declaring):
            await asyncio.sleep(0)
            version = self._nameserver.zones.version(origin)
            if version is None or not self._pool or not (changes := self._changes(version)):
                continue
            if leads and await self._write(version, changes):
                continue
            if stalled is None and _removes_address(version, changes):
                stalled = origin
        since = time.monotonic() if self._stalled is None else self._stalled[1]
        self._stalled = None if stalled is None else (stalled, since)

    def _changes(self, version: Version) -> list[Change]:
        changes: list[Change] = []
        for entry, declaration in declarations(version.zone):
            cluster = self._preferred_cluster(entry, declaration)
            addresses = select(self._pool, addresses_of(entry), cluster)
            changes += set_addresses(entry, declaration.ttl, addresses)
        return changes

    async def _write(self, before: Version, changes: list[Change]) -> bool:
        """Store the changes. Return False if that failed, in which case the next check retries."""
        store = self._nameserver.store
        assert store is not None
        assert self._lease is not None
        origin = before.zone.origin
        touched = {origin, *(change.owner.lower() for change in changes)}
        try:
            # Renew the lease, because writing many zones can take longer than it lasts.
            if not await self._lease.claim():
                return False
            await store.put(before, edit(before.zone, changes), touched)
        except (Conflict, StateUnavailable, ChangeRefused, EditRefused) as error:
            self._error = str(error)
            self._checked = None
            return False
        ready = ", ".join(sorted(member.name for member in self._pool if member.ready))
        _log.info("DNS: updated the addresses in %s; ready: %s", text_of(origin), ready or "none")
        return True

    def _preferred_cluster(self, entry: Entry, declaration: RRset) -> str | None:
        """Return the owner of the app with this hostname, if the declaration asks for it."""
        if declaration.rdatas[0] != PREFER_OWNER:
            return None
        apps = self._context.apps
        hostname = text_of(entry.owner.lower()).removesuffix(".")
        label, _, domain = hostname.partition(".")
        if domain in self._context.settings.base_domains:
            app_id = apps.holder(label)
        else:
            app_id = apps.holder(hostname) if domain else None
        return None if app_id is None else apps.owner(app_id)

    # ---- draining ----

    def may_be_cached(self) -> bool:
        """Return whether resolvers may still return this draining gateway's addresses."""
        if not self._addresses:
            return False
        now = time.monotonic()
        if self._drain_started is None:
            self._drain_started = now
        if now - self._drain_started < WITHDRAW_SECONDS and (ttl := self._listed_ttl()) is not None:
            self._cached_until = now + PROPAGATION_SECONDS + ttl
        return now < self._cached_until

    def _listed_ttl(self) -> int | None:
        """Return the highest TTL of the records that this gateway is about to be removed from."""
        name = self._context.heartbeat.name
        own = {item for member in self._pool if member.name == name for item in member.addresses}
        others = {
            address
            for member in self._pool
            if member.ready and member.name != name
            for address in member.addresses
        }
        # An address stays in DNS if another gateway shares it, or if nothing can replace it.
        leaving = {
            address
            for rdtype in ADDRESS_TYPES
            if of_type(others, rdtype)
            for address in of_type(own - others, rdtype)
        }
        ttls = (
            declaration.ttl
            for version in map(self._nameserver.zones.version, self._nameserver.declaring)
            if version is not None
            for entry, declaration in declarations(version.zone)
            if not all(map(leaving.isdisjoint, addresses_of(entry).values()))
        )
        return max(ttls, default=None)


def _removes_address(version: Version, changes: list[Change]) -> bool:
    for change in changes:
        entry = version.zone.entries.get(change.owner.lower())
        remaining = () if change.rrset is None else change.rrset.rdatas
        if entry is not None and set(addresses_of(entry)[change.rdtype]).difference(remaining):
            return True
    return False
