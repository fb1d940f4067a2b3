"""Provides the addresses of GATEWAYS records, from this gateway's own view of the other gateways.

Nothing here writes to the shared state, because the loss of a site can take the quorum with it.
"""

import asyncio
import logging
import time
from functools import cache, partial
from typing import Final

from pydantic import TypeAdapter

from smartgw.base.os.saved_value import SavedValue
from smartgw.base.wording import summarize_names
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import HEARTBEAT_SECONDS, DnsReport, GatewayReport
from smartgw.features.dns.pool import (
    STOPPED,
    Member,
    MemberState,
    PoolTracker,
    addresses_of,
    drain_withdraws_address,
    select,
)
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.settings import DnsConfig
from smartgw.telemetry.readiness import Phase
from smartgw.transport.upstream.dialer import ConnectFailed
from smartgw.transport.upstream.peer_pool import GatewayEndpoint, PeerPool
from smartgw_dns.zones.declarations import Addresses, declarations
from smartgw_dns.zones.records import PREFER_OWNER
from smartgw_dns.zones.zone import Entry, RRset, text_of
from smartgw_hosts.protocol.challenge import Proof
from smartgw_hosts.tasks import Tasks

WITHDRAW_SECONDS: Final = 4.0
"""Time allowed for every name server to withdraw a draining gateway."""
DISCOVERY_SECONDS: Final = HEARTBEAT_SECONDS + 1.0
"""The time within which every running gateway sends a report."""
_PROBE_TIMEOUT: Final = 3.0
_MAX_CONCURRENT_PROBES: Final = 128
_POOL: Final = TypeAdapter(tuple[Member, ...])

_log = logging.getLogger(__name__)


class DnsFailover:
    """Reports this gateway's public addresses, and keeps its name server's answers up to date."""

    def __init__(self, context: Context, nameserver: Nameserver) -> None:
        self._context = context
        self._nameserver = nameserver
        self._addresses = context.settings.section(DnsConfig).public_addresses
        # Saved so that a restart neither returns a dead gateway nor drops a healthy one.
        self._file = SavedValue[tuple[Member, ...]](
            context.settings.state.file("dns-gateways.json"),
            "the DNS pool",
            default=(),
            decode=_POOL.validate_json,
            encode=_POOL.dump_json,
        )
        self._tracker = PoolTracker()
        self._pool: tuple[Member, ...] = ()
        self._tasks = Tasks()
        self._running = False
        self._reported_status = ""
        self._discovery_ends: float | None = None
        self._applied: object = None
        self._cached_until = 0.0

    def start(self) -> None:
        """Restore the pool, and follow the reports. Call it before the zones are loaded."""
        context = self._context
        if context.store is None:
            return
        now = time.monotonic()
        saved = self._file.load()
        self._tracker.restore(saved, now)
        self._update_pool(now, own_status="unready")
        if saved:
            self._nameserver.start_answering()
        else:
            self._discovery_ends = now + DISCOVERY_SECONDS
        context.heartbeat.on_report.append(self._record)
        self._running = True

    async def stop(self) -> None:
        """Stop updating the answers. Safe to call more than once."""
        self._running = False
        await self._tasks.stop()
        await self._file.close()

    def report(self) -> DnsReport:
        """Return the DNS section of this gateway's report."""
        self._reported_status = self._status()
        return DnsReport(addresses=self._addresses, status=self._reported_status)

    def check(self, now: float) -> None:
        """Update the pool, and the answers if needed. Call once a second."""
        if not self._running:
            return
        context = self._context
        status = self._status()
        if status != self._reported_status:
            context.heartbeat.report_soon()
        self._update_pool(now, own_status=status)
        if self._nameserver.declaring:
            self._check_silent_gateways(now)
        discovered = self._has_discovered_gateways(now)
        if discovered and context.heartbeat.reporting:
            self._file.save(self._pool)
        inputs = (discovered, self._pool, context.state.revision, context.view.clusters)
        if inputs != self._applied and not self._tasks.running("DNS failover"):
            self._applied = inputs
            self._tasks.supervise(lambda: self._refresh(discovered), name="DNS failover")

    async def wait_for_discovery(self) -> None:
        """Wait until a gateway that has just started knows the other gateways."""
        if self._discovery_ends is not None:
            await asyncio.sleep(self._discovery_ends - time.monotonic())
        self.check(time.monotonic())

    def known_addresses(self) -> Addresses:
        """Return the addresses of all gateways, whether or not they are ready. Thread-safe."""
        return addresses_of(self._pool)

    def may_be_cached(self) -> bool:
        """Return whether resolvers may still return this gateway's addresses.

        Call it just before a drain begins, and then until it returns False.
        """
        context = self._context
        now = time.monotonic()
        is_starting = context.drain.phase is Phase.SERVING
        if is_starting and drain_withdraws_address(self._pool, context.heartbeat.name):
            ttls = [
                declaration.ttl
                for zone in self._nameserver.declaring.values()
                for _, declaration in declarations(zone)
            ]
            if ttls:
                self._cached_until = now + WITHDRAW_SECONDS + max(ttls)
        return now < self._cached_until

    # ---- the gateways' health ----

    def _status(self) -> str:
        if not self._addresses:
            return ""
        if self._context.drain.phase is not Phase.SERVING:
            return "draining"
        return "ready" if self._context.readiness.ready else "unready"

    def _record(self, report: GatewayReport) -> None:
        if report.tenants or report.bucket != self._context.settings.state.bucket:
            return
        dns = report.dns or DnsReport()
        if report.leaving:
            dns = DnsReport(addresses=dns.addresses, status=STOPPED)
        self._tracker.record(report.name, dns, time.monotonic(), report.peer_url)

    def _has_discovered_gateways(self, now: float) -> bool:
        if self._discovery_ends is not None and not self._nameserver.known:
            # The zones are still missing, so NATS may not be delivering reports either.
            self._discovery_ends = now + DISCOVERY_SECONDS
        return self._discovery_ends is None or now >= self._discovery_ends

    def _check_silent_gateways(self, now: float) -> None:
        heartbeat = self._context.heartbeat
        listening = heartbeat.listening(now)
        if listening is not None and self._tracker.is_overdue(now, listening):
            heartbeat.report_soon()  # the echo of this report proves that NATS is not at fault
        for member in self._tracker.due_for_probe(now):
            peer = self._context.data_plane.local.links.get(member.cluster)
            if peer is None or self._tasks.running("DNS probe") >= _MAX_CONCURRENT_PROBES:
                continue
            for target in peer.endpoints:
                if isinstance(target, GatewayEndpoint) and target.gateway.url == member.peer_url:
                    self._tasks.once(self._probe(member.name, peer, target), name="DNS probe")

    async def _probe(self, name: str, peer: PeerPool, target: GatewayEndpoint) -> None:
        """Open a peer connection, whose handshake only a running gateway can complete."""
        started = time.monotonic()
        try:
            async with asyncio.timeout(_PROBE_TIMEOUT):
                connection = await peer.connect(target, prove=True)
        except TimeoutError:
            self._tracker.record_probe(name, started, responded=False)
        except ConnectFailed as error:
            if error.verdict.reason is not Proof.NOT_TRIED:
                self._tracker.record_probe(name, started, responded=False)
        else:
            connection.close()
            self._tracker.record_probe(name, started, responded=True)

    # ---- the answers ----

    def _update_pool(self, now: float, *, own_status: str) -> None:
        heartbeat = self._context.heartbeat
        # In a handover, both processes answer queries, and the process that reports is serving.
        status = own_status if heartbeat.reporting else "ready"
        own = DnsReport(addresses=self._addresses, status=status)
        self._tracker.record(heartbeat.name, own, now)
        settings = self._context.settings
        machines_of = self._context.extensions.members_of
        if settings.gateway in machines_of(settings.cluster):  # a manual setup has no machines
            self._tracker.forget_removed(machines_of)
        pool = self._tracker.update(now, heartbeat.listening(now), heartbeat.unreachable)
        if pool == self._pool:
            return
        if self._nameserver.declaring:
            _log_changes(self._pool, pool)
        self._pool = pool
        for_cluster = cache(partial(select, pool))

        def addresses(entry: Entry, declaration: RRset) -> Addresses:
            return for_cluster(self._preferred_cluster(entry, declaration))

        self._nameserver.address_source = addresses

    async def _refresh(self, discovered: bool) -> None:
        await self._nameserver.refresh_addresses()
        if discovered:
            self._nameserver.start_answering()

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


def _log_changes(before: tuple[Member, ...], after: tuple[Member, ...]) -> None:
    old = {member.name for member in before if member.state is MemberState.STABLE}
    new = {member.name for member in after if member.state is MemberState.STABLE}
    for verb, names in (("withdrew", old - new), ("added", new - old)):
        if names:
            _log.info("DNS failover: %s %s", verb, summarize_names(sorted(names)))
