"""Tracks when each certificate is due, and starts its order.

All gateways compute the same due times from the same records. Due times follow the CA's suggested
renewal windows (RFC 9773), which the CA moves earlier when it plans to revoke a certificate. Large
numbers of changes are processed in time slices, so that traffic is not delayed.
"""

import asyncio
import heapq
import logging
import time
from collections.abc import Callable, Collection, Mapping, Set
from dataclasses import replace
from typing import Final

from smartgw.base import startup
from smartgw.base.codec import NewerVersion
from smartgw.base.encryption import DecryptionError
from smartgw.base.hostnames import WILDCARD, is_wildcard
from smartgw.base.reserved_names import Reserved
from smartgw.base.slices import Backlog
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.queries import APP_IDS, changed_apps
from smartgw.features.apps.records import LABELED_HOSTNAMES
from smartgw.features.certificates.acme.accounts import LOCAL, CaAccounts
from smartgw.features.certificates.acme.dns_challenge import PROPAGATION_SECONDS
from smartgw.features.certificates.acme.inventory import (
    PLATFORM,
    CertificateInventory,
    StoredCertificate,
)
from smartgw.features.certificates.acme.order_lease import in_thread
from smartgw.features.certificates.acme.orders import RECHECK_SECONDS, OrderRunner
from smartgw.features.certificates.acme.propagation import GATEWAYS, PropagationTracker
from smartgw.features.certificates.acme.status import CertificateOverview
from smartgw.features.certificates.bucket import ANNOUNCE_DELAY_SECONDS, RecordBucket
from smartgw.features.certificates.data.records import (
    ACCOUNT,
    CERTIFICATES,
    CHALLENGES,
    PROVIDERS,
    CertificateRecord,
    certificate_key,
    hostname_from_key,
)
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site, own_sites
from smartgw.features.dns.records import changed_zones
from smartgw.features.domains.scheduler import FairSlots
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.account import OrderFailed
from smartgw_certs.admission import Obstacle
from smartgw_certs.pending import PendingOrder
from smartgw_certs.schedule import CLOCK_TOLERANCE, HOUR
from smartgw_hosts.tasks import Tasks, wait_at_most

RENEWAL_POLL_SECONDS: Final = 6 * HOUR
_REQUEST_GAP_SECONDS: Final = 0.05
"""Seconds between two requests, so that 100,000 certificates take under two hours."""

_log = logging.getLogger(__name__)


class RenewalWindows:
    """Polls the CAs for each certificate's suggested renewal window (RFC 9773)."""

    def __init__(
        self,
        bucket: RecordBucket,
        accounts: CaAccounts,
        propagation: PropagationTracker,
        clock: Callable[[], float],
    ) -> None:
        self._bucket = bucket
        self._accounts = accounts
        self._propagation = propagation
        self._clock = clock
        self._due: list[tuple[float, str, str]] = []
        self._tracked: dict[str, str] = {}
        self._wake = asyncio.Event()

    def start(self, tasks: Tasks) -> None:
        """Start polling."""
        tasks.supervise(lambda: self._run(tasks), name="renewal windows")

    def track(self, record: CertificateRecord, *, fresh: bool) -> None:
        """Start polling for a certificate: immediately if it is `fresh`, or else within 6 hours."""
        name = record.names[0]
        if record.ca not in ("", LOCAL) and self._tracked.get(name) != record.id:
            self._tracked[name] = record.id
            wait = (
                0.0 if fresh else RENEWAL_POLL_SECONDS * self._propagation.hash_fraction(record.id)
            )
            self._schedule(name, record.id, wait)

    def _schedule(self, name: str, id: str, wait: float) -> None:
        heapq.heappush(self._due, (self._clock() + wait, name, id))
        self._wake.set()

    async def _run(self, tasks: Tasks) -> None:
        while True:
            self._wake.clear()
            wait = self._due[0][0] - self._clock() if self._due else RENEWAL_POLL_SECONDS
            if wait <= 0:
                _, name, id = heapq.heappop(self._due)
                next_poll: float | None = HOUR
                with tasks.guard("renewal windows"):
                    next_poll = await self._poll(name, id)
                if next_poll is not None:
                    self._schedule(name, id, next_poll)
                elif self._tracked.get(name) == id:
                    del self._tracked[name]
                await asyncio.sleep(_REQUEST_GAP_SECONDS)
            else:
                await wait_at_most(self._wake, wait)

    async def _poll(self, name: str, id: str) -> float | None:
        """Update a renewal window. Return the seconds to the next poll, or None to stop polling."""
        key = certificate_key(name)
        entry = self._bucket.records.get(key)
        if entry is None or entry.value is None:
            return None
        try:
            record = CertificateRecord.decode(key, entry.value)
        except ValueError:
            return None  # a new order will replace the invalid record
        if record.id != id:
            return None
        if not self._propagation.is_assigned(key) or record.not_after < self._clock():
            return RENEWAL_POLL_SECONDS
        await startup.after_start()
        try:
            account = await self._accounts.account(record.ca)
            window, next_poll = await in_thread(lambda: account.renewal_window(id))
            # A negative timestamp would make the whole record, including the certificate, invalid.
            span = (0, 0) if window is None else (max(0, window.start), max(0, window.end))
            if span != record.window and not record.holder:
                await self._bucket.write(key, replace(record, window=span).encode(), entry.revision)
        except (OrderFailed, Conflict, StateUnavailable, DecryptionError) as error:
            _log.info("certificates: cannot update the renewal window for %s: %s", name, error)
            return HOUR
        return next_poll


MAX_ATTEMPTS: Final = 16
"""The maximum number of concurrent attempts for apps. One tenant gets at most half, and the
gateway's own hostnames do not count.
"""
RETENTION_SECONDS: Final = 30 * 86_400.0
"""Seconds after expiry until a certificate that is no longer needed is deleted."""
_MAX_STALE: Final = 1_000
"""Outdated entries that the queue may hold before it is rebuilt."""
_BATCH_SIZE: Final = 50


class OrderScheduler:
    """Schedules orders from the settings, shared state and bucket. Create it on its event loop.

    Args:
        serve: Passes pending orders to all processes, by record key.

    Attributes:
        overview: The number of certificates in each state.
        on_change: Callbacks that get each hostname of a certificate whose status may have changed.
        knows_all: Whether the inventory has been filled from the bucket and from all apps.
    """

    def __init__(
        self,
        settings: Callable[[], Settings],
        inventory: CertificateInventory,
        runner: OrderRunner,
        *,
        propagation: PropagationTracker,
        windows: RenewalWindows,
        serve: Callable[[Mapping[str, PendingOrder | None]], None],
    ) -> None:
        self.overview = CertificateOverview()
        self.knows_all = False
        self.on_change: list[Callable[[str], None]] = []
        self._settings = settings
        self._inventory = inventory
        self._runner = runner
        self._propagation = propagation
        self._windows = windows
        self._serve = serve
        self._wake = asyncio.Event()
        # Cached certificates are served at once, so planning can wait until the gateway is ready.
        self._backlog = Backlog(
            self._wake.set, ANNOUNCE_DELAY_SECONDS if inventory.bucket.position[1] else 0.0
        )
        self._pending: dict[str, PendingOrder] = {}
        self._tenant_uploads: set[str] = set()
        self._notified: dict[str, object] = {}
        """What the status of each wildcard depended on when `on_change` last got it."""
        self._queue: list[tuple[float, str]] = []
        self._attempts: set[str] = set()
        self._slots = FairSlots(MAX_ATTEMPTS)
        self._tasks = Tasks()
        self._registering: asyncio.Task[None] | None = None
        self._registered_with: tuple[AcmeConfig, tuple[str, ...]] | None = None

    @property
    def is_planning(self) -> bool:
        """Whether the inventory may still lack the certificates for recent changes."""
        return bool(self._backlog)

    def start(self) -> None:
        """Start ordering certificates."""
        self._serve({})
        self.configure()
        self._tasks.supervise(self._run, name="certificate scheduler")
        self._windows.start(self._tasks)

    async def stop(self) -> None:
        """Stop ordering. Another gateway takes over the orders in progress."""
        self._backlog.stop()
        await self._tasks.close()

    def configure(self) -> None:
        """Apply changes to the gateway's hostnames and to the ACME settings."""
        settings = self._settings()
        tenants = self._inventory.tenants
        tenants.reserved = Reserved.of(settings.base_domains, settings.hostnames)
        self._update_sites(without_wildcard=tenants.without_wildcard & {*settings.base_domains})
        for name in [*self._inventory.own]:
            self._schedule(name)
        if settings.section(AcmeConfig).custom_domains:
            obstacles = self._inventory.obstacles
            if skipped := [name for name in obstacles if obstacles[name] is Obstacle.OFF]:
                self._backlog.add(self._schedule, skipped)
        self._wake.set()

    def _update_sites(self, *, without_wildcard: Set[str]) -> None:
        """Recompute the sites that depend on the settings or on the wildcard certificates."""
        inventory = self._inventory
        settings = self._settings()
        if without_wildcard != inventory.tenants.without_wildcard:
            inventory.tenants.without_wildcard = without_wildcard
            self._backlog.add(self._apply_app, inventory.state().index(APP_IDS))
            self.knows_all &= not self._backlog
        sites = own_sites(
            settings.base_domains,
            settings.hostnames,
            without_wildcard=without_wildcard,
            separate=set(filter(self._is_separate, settings.base_domains)),
        )
        previous = inventory.own
        inventory.own = {site.names[0]: site for site in sites}
        for name in inventory.own.keys() - previous.keys():
            inventory.obstacles.setdefault(name, Obstacle.NOT_YET)
        # Reschedule removed names too. Otherwise, their certificates would be deleted at the
        # previously planned renewal time.
        for name in previous.keys() ^ inventory.own.keys():
            self._schedule(name)

    def _is_separate(self, base: str) -> bool:
        """Return whether an app needs, or has left behind, a certificate for a base domain."""
        stored = self._inventory.get(base)
        is_stored = stored.exists and stored.record.names == (base,)
        return is_stored or base in self._inventory.tenants.sites

    def _check_wildcard(self, name: str, record: CertificateRecord, now: float) -> None:
        """Order a certificate per hostname for as long as a base domain cannot get its wildcard."""
        base = name.removeprefix(WILDCARD)
        obstacle = self._inventory.obstacles.get(name)
        is_unavailable = obstacle is Obstacle.NO_CHALLENGE or (
            obstacle is not Obstacle.COVERED and record.is_stalled(now)
        )
        current = self._inventory.tenants.without_wildcard
        if is_unavailable != (base in current):
            self._update_sites(without_wildcard=current ^ {base})

    def add_all(self, state: ConfigState) -> None:
        """Take in the shared state that exists at the start."""
        self._backlog.add(
            self._apply_domain, (*state.listed(DOMAINS), *state.listed(LABELED_HOSTNAMES))
        )
        self._backlog.add(self._apply_app, state.index(APP_IDS))

    def apply(self, diff: StateDiff) -> None:
        """Apply a change of the shared state."""
        self._backlog.add(self._apply_domain, diff.of(DOMAINS) | diff.of(LABELED_HOSTNAMES))
        self._backlog.add(self._apply_app, changed_apps(diff))
        if changed_zones(diff):
            # A new zone may be able to answer a DNS challenge.
            self._runner.zone_changes += 1
            for name, obstacle in [*self._inventory.obstacles.items()]:
                if obstacle is Obstacle.NO_CHALLENGE:
                    self._schedule(name, time.time() + PROPAGATION_SECONDS)

    def _apply_domain(self, key: str) -> None:
        base = self._settings().base_domain
        for name in self._inventory.tenants.apply_domain(self._inventory.state(), key, base):
            self._schedule(name)

    def _apply_app(self, app_id: str) -> None:
        tenants = self._inventory.tenants
        changed = tenants.apply_app(self._inventory.state(), app_id)
        # If the app has a new tenant, its sites are the same, but the uploads must be replaced.
        for name in self._tenant_uploads.intersection(tenants.names_of(app_id)).union(changed):
            self._schedule(name)

    def changed(self, keys: Collection[str]) -> None:
        """Apply changed bucket records: a single one immediately, several in the background."""
        if len(keys) == 1:
            self._record_changed(*keys, fresh=True)
        else:
            self._backlog.add(self._record_changed, keys)
        self._wake.set()

    def _record_changed(self, key: str, *, fresh: bool = False) -> None:
        if key.startswith(f"{GATEWAYS}."):
            self._propagation.changed(key)
        if key == ACCOUNT and self._registering is not None and self._registering.done():
            self._registering = None  # a restore may have replaced the account
        if key.startswith(f"{CHALLENGES}."):
            self._inventory.challenge_locks.add(key)
        if key.startswith(f"{PROVIDERS}."):
            self._runner.zone_changes += 1
            base = hostname_from_key(key)
            self._schedule(base if base in self._inventory.own else f"{WILDCARD}{base}")
        if not key.startswith(f"{CERTIFICATES}."):
            return
        name = hostname_from_key(key)
        stored = None
        self._inventory.newer.discard(key)
        try:
            stored = self._inventory.read(key)
        except ValueError as error:
            _log.error("certificates: ignoring the invalid record for %s: %s", name, error)
            if isinstance(error, NewerVersion):
                self._inventory.newer.add(key)
        if stored is not None and not stored.record.is_new_name:
            # Another gateway has found a way.
            self._inventory.delayed_since.pop(name, None)
            if self._inventory.obstacles.get(name) in (Obstacle.NO_CHALLENGE, Obstacle.LIMITS):
                del self._inventory.obstacles[name]
        self._schedule(name, stored=stored)
        if stored is not None:
            self._runner.recent.track(stored.record, time.time(), stored.revision)
            self._windows.track(stored.record, fresh=fresh)
        self._serve_challenges(key, stored)

    def _serve_challenges(self, key: str, stored: StoredCertificate | None) -> None:
        """Serve the challenges of an order in progress, and notify the ordering gateway."""
        if stored is None or not (stored.record.holder or stored.record.answers):
            if self._pending.pop(key, None) is not None:
                self._serve({key: None})
            return
        record = stored.record
        order = PendingOrder(record.names if record.holder else (), dict(record.answers))
        if order != self._pending.get(key):
            self._pending[key] = order
            self._serve({key: order})
        if record.answers and record.holder != self._settings().gateway:
            if record.preflight_requested:
                self._propagation.check_for_peer(record.holder, record.names[0], *record.answers[0])
            else:
                self._propagation.confirm(stored.revision)

    def _schedule(
        self, name: str, earliest: float = 0.0, *, stored: StoredCertificate | None = None
    ) -> None:
        """Schedule the next check of a name. `stored` is its record, if that was just read."""
        inventory = self._inventory
        if name in self._settings().base_domains:
            was_separate = f"{WILDCARD}{name}" in inventory.own
            if self._is_separate(name) != was_separate:
                inventory.obstacles.pop(name, None)
                self._update_sites(without_wildcard=inventory.tenants.without_wildcard)
        stored = stored or inventory.get(name)
        now = time.time()
        site = inventory.site(name)
        self._notify(name, stored, site)
        if stored.record.uploader:
            self._tenant_uploads.add(name)
        else:
            self._tenant_uploads.discard(name)
        inventory.waiting.discard(name)
        if site is None or certificate_key(name) in inventory.newer:
            inventory.obstacles.pop(name, None)
            inventory.delayed_since.pop(name, None)
            self.overview.update(name, None, now)
            if not stored.exists:
                inventory.planned.pop(name, None)
                return
            due = (stored.record.not_after or stored.written) + RETENTION_SECONDS
        else:
            obstacle = inventory.obstacles.get(name)
            is_optional = obstacle is Obstacle.COVERED
            if site.app_id is None and site.names[-1].startswith(WILDCARD):
                self._check_wildcard(name, stored.record, now)
                is_optional = is_optional or obstacle is Obstacle.NO_CHALLENGE
            self.overview.update(name, None if is_optional else stored.record, now)
            if stored.record.reason and stored.record.not_after <= now and not is_optional:
                inventory.waiting.add(name)
            due = stored.record.next_at(int(now))
            if not stored.exists and not site.under_base:
                # The DNS record of a new name may not have reached every gateway yet.
                due = now + PROPAGATION_SECONDS
            due = max(due, stored.held_until)
        inventory.planned[name] = max(now, earliest, due)
        heapq.heappush(self._queue, (inventory.planned[name], name))
        if len(self._queue) > 2 * len(inventory.planned) + _MAX_STALE:
            self._queue = [(at, name) for name, at in inventory.planned.items()]
            heapq.heapify(self._queue)
        self._wake.set()

    def _notify(self, name: str, stored: StoredCertificate, site: Site | None) -> None:
        """Call `on_change`, but not for a wildcard that has only been checked again.

        That can happen every minute, and each time concerns the subdomains of all apps.
        """
        hostnames = stored.record.names if stored.exists else (name,)
        before = self._notified.pop(name, None)
        if site is not None and any(map(is_wildcard, site.names)):
            pause = self._runner.last_pause(self._inventory.tenant(site))
            obstacle = self._inventory.obstacles.get(name)
            self._notified[name] = stored.revision, stored.written, site, obstacle, pause
            if self._notified[name] == before:
                return
        for listener in self.on_change:
            for hostname in hostnames:
                listener(hostname)

    async def _run(self) -> None:
        bucket = self._inventory.bucket
        caught_up = False
        previous = time.time()
        while True:
            self._wake.clear()
            now = time.time()
            if now < previous - CLOCK_TOLERANCE:
                # The clock was set back, so certificates that it dated may not be valid yet.
                self._backlog.add(self._schedule, tuple(self._inventory.planned))
            previous = now
            wait = RECHECK_SECONDS
            # Wait only for the initial backlog. Otherwise, a tenant could block all orders by
            # writing continuously.
            self.knows_all |= bucket.loaded and not self._backlog
            caught_up = caught_up or self.knows_all
            current = caught_up and bucket.loaded and not bucket.fault
            if current and now >= self._runner.last_pause(PLATFORM).until:
                self._register_accounts()
                self._start_due(now)
                if self._queue:
                    wait = min(wait, self._queue[0][0] - now)
            if current:
                await self._inventory.delete_expired_locks()
            await wait_at_most(self._wake, wait)

    def _register_accounts(self) -> None:
        """Register with the CAs once, and again when they or the ACME settings change."""
        acme = self._settings().section(AcmeConfig)
        cas = self._runner.authorities.needing_accounts()
        if self._registering is None or (acme, cas) != self._registered_with:
            if self._registering is not None:
                self._registering.cancel()
            self._registered_with = (acme, cas)
            registering = self._runner.authorities.register(cas)
            self._registering = self._tasks.once(registering, name="ACME accounts")

    def _start_due(self, now: float) -> None:
        """Queue the names that are due, and start attempts while their tenants have slots."""
        for _ in range(_BATCH_SIZE):
            if not self._queue or self._queue[0][0] > now:
                break
            at, name = heapq.heappop(self._queue)
            if self._inventory.planned.get(name) != at or name in self._attempts:
                continue
            site = self._inventory.site(name)
            if site is not None and site.app_id is None:
                self._start(name, slot=None)
            else:
                app_id = "" if site is None else site.app_id or ""
                self._slots.enqueue(self._inventory.tenant(site), name, app_id=app_id)
        while (waiting := self._slots.acquire_next()) is not None:
            tenant, name = waiting
            planned = self._inventory.planned.get(name)
            # The name may have been removed or postponed while it was queued.
            if planned is None or planned > now or name in self._attempts:
                self._slots.release(tenant)
            else:
                self._start(name, slot=tenant)

    def _start(self, name: str, *, slot: str | None) -> None:
        self._attempts.add(name)
        self._tasks.once(self._attempt(name, slot), name="certificate order")

    async def _attempt(self, name: str, slot: str | None) -> None:
        """Order a certificate or delete an obsolete one, and plan the next check.

        `slot` is the tenant whose slot the attempt holds, or None.
        """
        # The name's settings may change during the attempt, so check it again soon.
        delay = PROPAGATION_SECONDS
        with self._tasks.guard("certificate order"):
            try:
                if slot is not None:
                    await startup.after_start()
                if (site := self._inventory.site(name)) is not None:
                    delay = await self._runner.run(site)
                # Don't delete the certificate while the backlog may still contain a claim for it.
                elif self._inventory.get(name).exists and not self._backlog:
                    await self._inventory.write(name, None)
            except (Conflict, StateUnavailable) as error:
                _log.info("certificates: abandoned the order for %s: %s", name, error)
            except Exception:
                delay = RECHECK_SECONDS
                obstacles = self._inventory.obstacles
                # These two decide which certificates are wanted, so they must stay.
                if obstacles.get(name) not in (Obstacle.COVERED, Obstacle.NO_CHALLENGE):
                    obstacles[name] = Obstacle.INTERNAL_ERROR
                raise
        self._attempts.remove(name)
        if slot is not None:
            self._slots.release(slot)
        self._wake.set()
        self._schedule(name, time.time() + delay)
