"""Orders certificates when they are due (contract 9.2, 9.3).

All gateways compute the same due times. The record of a certificate names the gateway that orders
it. All gateways serve the result.
"""

import asyncio
import contextlib
import heapq
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.problem import PartFault, Severity, Subject
from smartgw.base.vault import Vault
from smartgw.features.certificates.acme.attempt import Orderer
from smartgw.features.certificates.acme.authorities import KNOWN, LOCAL
from smartgw.features.certificates.acme.backlog import Backlog
from smartgw.features.certificates.acme.ca_limits import RecentOrders
from smartgw.features.certificates.acme.dns_challenge import SPREAD, DnsProofs
from smartgw.features.certificates.acme.order_lease import HeldOrder
from smartgw.features.certificates.acme.propagation import GATEWAYS, Witnesses
from smartgw.features.certificates.acme.renewal_windows import RenewalWindows
from smartgw.features.certificates.data.cache import SleepingCertificates
from smartgw.features.certificates.data.files import CERTIFICATE_EXPIRING, ends_in
from smartgw.features.certificates.hints import hint
from smartgw.features.certificates.overview import Overview, state_of
from smartgw.features.certificates.problems import CERTIFICATE_MISSING
from smartgw.features.certificates.records import (
    ACCOUNT,
    CERTIFICATES,
    CertificateRecord,
    NewerVersion,
    certificate_key,
    name_of,
)
from smartgw.features.certificates.rotation import KeyRotation
from smartgw.features.certificates.settings import CertsConfig
from smartgw.features.certificates.sites import Site, TenantSites, is_retired, own_sites
from smartgw.features.domains.names import WILDCARD
from smartgw.features.domains.scheduler import LookTurns
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.side_bucket import TELL_SECONDS, RecordBucket
from smartgw_certs.admission import Obstacle, Used, Wanted, Way, unwanted
from smartgw_certs.checks import read
from smartgw_certs.choice import Certificate
from smartgw_certs.identifier import identifier
from smartgw_certs.lease import LOST_AFTER
from smartgw_certs.pending import PendingOrder
from smartgw_certs.schedule import turn
from smartgw_hosts.tasks import end

AT_ONCE: Final = 16
"""Concurrent attempts for apps, of which one tenant gets half at most. The gateway's own names
need no slot."""
AGAIN: Final = 60.0
"""Seconds until a name is looked at again that cannot be ordered now."""
COVERED: Final = 3_600.0
FORGOTTEN: Final = 30 * 86_400.0
"""Seconds after its end until a certificate is deleted that nobody needs any more."""
MOST_STALE: Final = 1_000
"""Moments in the queue that names have no more, before they are taken out."""
LONGEST_REST: Final = 3_600.0
"""Seconds for which no name is ordered while an authority is away, at most."""
SKIP_SECONDS: Final = 600.0
"""Seconds for which orders go to the next CA after one was unavailable."""
_AT_A_TIME: Final = 50
_LEAST_LIFE: Final = 6
"""A certificate with less than this part of its life left is told to operators."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Known:
    """A record of the bucket, and when it was written."""

    record: CertificateRecord
    written: float
    revision: int


@dataclass(frozen=True, slots=True)
class _Pause:
    """A pause in ordering. `count` is the number of consecutive pauses."""

    until: float = 0.0
    count: int = 0
    reason: str = ""


_NO_PAUSE: Final = _Pause()
_PLATFORM: Final = ""
"""In place of a tenant, for the gateway's own names and for apps without a tenant."""


class CertificateOrders:
    """Create it in its loop, pass each change of the shared state and the bucket, and `stop` it.

    `serve(changes)` passes pending orders to all processes, by key. `brought` returns the
    operator's own certificates.
    """

    def __init__(
        self,
        settings: Callable[[], Settings],
        bucket: RecordBucket,
        vault: Vault,
        proofs: DnsProofs,
        orderer: Orderer,
        witnesses: Witnesses,
        windows: RenewalWindows,
        sleeping: SleepingCertificates,
        desired: Callable[[], Desired],
        brought: Callable[[], Sequence[Certificate]],
        serve: Callable[[Mapping[str, PendingOrder | None]], None],
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._settings = settings
        self._bucket = bucket
        self._vault = vault
        self._proofs = proofs
        self._orderer = orderer
        self._witnesses = witnesses
        self._windows = windows
        self._desired = desired
        self._brought = brought
        self._serve = serve
        self._sleeping = sleeping
        self._wall = wall
        self._wake = asyncio.Event()
        self.authorities = orderer.authorities
        self._tenants = TenantSites()
        self._own: dict[str, Site] = {}
        # What is kept serves: the rest can wait until the gateway is ready.
        self._backlog = Backlog(self._wake.set, TELL_SECONDS if bucket.known[1] else 0.0)
        self._rotation = KeyRotation(bucket, vault, witnesses)
        self._pending: dict[str, PendingOrder] = {}
        self._newer: set[str] = set()
        self._due: list[tuple[float, str]] = []
        self._planned: dict[str, float] = {}
        self._obstacles: dict[str, str] = {}
        self._zone_changes = 0
        self._recent = RecentOrders()
        self._overview = Overview()
        self._attempts: dict[str, asyncio.Task[None]] = {}
        self._turns = LookTurns(AT_ONCE)
        self._caught_up = False
        self._pauses: dict[str, _Pause] = {}
        self._unavailable: dict[tuple[str, str], float] = {}
        self._task: asyncio.Task[None] | None = None
        self._registering: asyncio.Task[None] | None = None
        self._registered_contact: str | None = None

    def start(self) -> None:
        """Start to order certificates."""
        self._serve({})
        self.configure()
        self._rotation.start()
        self._task = asyncio.create_task(self._run(), name="certificates")

    async def stop(self) -> None:
        """Stop. Another gateway takes over the present order."""
        self._backlog.stop()
        await self._rotation.stop()
        await end(*self._attempts.values(), self._task, self._registering)

    def configure(self) -> None:
        """Apply the gateway's hostnames and contact address from changed settings."""
        settings = self._settings()
        own = {site.names[0]: site for site in own_sites(settings.base_domains, settings.hostnames)}
        removed = self._own.keys() - own.keys()
        self._own = own
        # A removed name that kept its renewal time would have its certificate deleted at that time.
        for name in (*own, *removed):
            self._plan(name)
        self._wake.set()

    def follow(self, desired: Desired, difference: StateDifference) -> None:
        """Apply a change of the shared state."""
        self._backlog.add(self._follow_domain, difference.domains)
        self._backlog.add(self._follow_app, difference.apps)
        if difference.zones:
            # There may be one now that shows an authority what it asks for.
            self._zone_changes += 1
            for name, obstacle in [*self._obstacles.items()]:
                if obstacle == Obstacle.NO_WAY:
                    self._plan(name, self._wall() + SPREAD)

    def _follow_domain(self, key: str) -> None:
        base = self._settings().base_domains[0]
        for name in self._tenants.follow_domain(self._desired(), key, base):
            self._plan(name)

    def _follow_app(self, app_id: str) -> None:
        for name in self._tenants.follow_app(self._desired(), app_id):
            self._plan(name)

    # ---- what is in the bucket ----

    def changed(self, keys: Collection[str]) -> None:
        """Apply changed records of the bucket: one at once, many while traffic goes on."""
        if len(keys) == 1:
            self._changed(*keys, fresh=True)
        else:
            self._backlog.add(self._changed, keys)
        self._wake.set()

    def _changed(self, key: str, *, fresh: bool = False) -> None:
        if key.startswith(f"{GATEWAYS}."):
            self._witnesses.changed(key)
        if key == ACCOUNT and self._registering is not None and self._registering.done():
            self._registering = None  # a restore may have brought back another account
        if not key.startswith(f"{CERTIFICATES}."):
            return
        name, known, order = name_of(key), None, None
        self._newer.discard(key)
        try:
            known = self._read(key)
        except ValueError as error:
            _log.error("certificates: the record of %s is ignored: %s", name, error)
            if isinstance(error, NewerVersion):
                self._newer.add(key)
        self._plan(name, known=known)
        if known is not None:
            record = known.record
            self._recent.note(record, self._wall())
            self._windows.follow(record, fresh=fresh)
            if record.holder or record.answers:
                order = PendingOrder(record.names if record.holder else (), dict(record.answers))
        if order != self._pending.get(key):
            if order is None:
                del self._pending[key]
            else:
                self._pending[key] = order
            self._serve({key: order})
        if known is not None and record.answers and record.holder != self._settings().gateway:
            if record.looking:
                self._witnesses.look(record.holder, record.names[0], *record.answers[0])
            else:
                self._witnesses.confirm(known.revision)

    def _read(self, key: str) -> _Known | None:
        """Return the record with this key, None without one. Raises ValueError."""
        entry = self._bucket.records.get(key)
        if entry is None or entry.value is None:
            return None
        return _Known(CertificateRecord.decode(key, entry.value), entry.time, entry.revision)

    def _known(self, name: str) -> _Known | None:
        try:
            return self._read(certificate_key(name))
        except ValueError:
            return None  # it was told when it came

    # ---- when ----

    def _site(self, name: str) -> Site | None:
        return self._own.get(name) or self._tenants.sites.get(name)

    def _plan(self, name: str, earliest: float = 0.0, *, known: _Known | None = None) -> None:
        """Check a name when it may be due. `known`: its record, if that has just been read."""
        known, now = known or self._known(name), self._wall()
        at = max(now, earliest)
        if self._site(name) is None or certificate_key(name) in self._newer:
            self._obstacles.pop(name, None)
            self._overview.note(name, None, now)
            if known is None:
                self._planned.pop(name, None)
                return
            at = max(at, (known.record.not_after or known.written) + FORGOTTEN)
        else:
            covered = self._obstacles.get(name) == Obstacle.COVERED
            there = CertificateRecord((name,)) if known is None else known.record
            self._overview.note(name, None if covered else there, now)
            if known is None:
                # Its DNS record may be as new, and not known to every gateway yet.
                at = max(at, now + SPREAD)
            else:
                at = max(at, known.record.next_at(int(now)))
                if known.record.holder:
                    at = max(at, known.written + LOST_AFTER)
        self._planned[name] = at
        heapq.heappush(self._due, (at, name))
        if len(self._due) > 2 * len(self._planned) + MOST_STALE:
            self._due = [(at, name) for name, at in self._planned.items()]
            heapq.heapify(self._due)
        self._wake.set()

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            now, wait = self._wall(), AGAIN
            # Only the first backlog holds up orders: a tenant that keeps writing can refill it.
            self._caught_up = self._caught_up or (self._bucket.loaded and not self._backlog)
            followed = self._caught_up and self._bucket.loaded and not self._bucket.fault
            if followed and now >= self._pauses.get(_PLATFORM, _NO_PAUSE).until:
                contact = self._settings().section(CertsConfig).contact
                if self._registering is None or contact != self._registered_contact:
                    if self._registering is not None:
                        self._registering.cancel()
                    self._registered_contact = contact
                    registering = self.authorities.register()
                    self._registering = asyncio.create_task(registering, name="acme accounts")
                self._begin(now)
                if self._due:
                    wait = min(wait, self._due[0][0] - now)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await self._wake.wait()

    def _begin(self, now: float) -> None:
        """Queue the names that are due, and start attempts while their tenants have slots."""
        for _ in range(_AT_A_TIME):
            if not self._due or self._due[0][0] > now:
                break
            at, name = heapq.heappop(self._due)
            if self._planned.get(name) != at or name in self._attempts:
                continue
            site = self._site(name)
            if site is not None and site.app_id is None:
                self._start(name, slot=None)
            else:
                app_id = "" if site is None else site.app_id or ""
                self._turns.wait(self._tenant(site), name, app_id=app_id)
        while (turn := self._turns.begin()) is not None:
            tenant, name = turn
            planned = self._planned.get(name)
            # The name may have been removed or postponed while it was queued.
            if planned is None or planned > now or name in self._attempts:
                self._turns.end(tenant)
            else:
                self._start(name, slot=tenant)

    def _start(self, name: str, *, slot: str | None) -> None:
        attempt = self._attempt(name, slot)
        self._attempts[name] = asyncio.create_task(attempt, name="certificate attempt")

    def _tenant(self, site: Site | None) -> str:
        app = None if site is None or site.app_id is None else self._desired().app(site.app_id)
        return _PLATFORM if app is None or app.belongs_to == DEFAULT_TENANT else app.belongs_to

    async def _attempt(self, name: str, slot: str | None) -> None:
        """Order a certificate if it is due, and plan the next check.

        `slot` is the tenant whose slot the attempt holds, or None.
        """
        # The name may change meanwhile, so check it again soon.
        again = SPREAD
        try:
            site, known = self._site(name), self._known(name)
            if site is not None:
                again = await self._consider(name, site)
            elif known is not None and not self._backlog:  # the backlog may hold its domain
                key = certificate_key(name)
                await self._bucket.write(key, None, self._bucket.revision(key))
        except (Conflict, StateUnavailable) as error:
            # Another gateway has it, or nobody can write it down.
            _log.info("certificates: the order for %s is given up: %s", name, error)
        except Exception:  # one name must not end the orders of all others
            _log.exception("certificates: an order failed")
            again = AGAIN
        finally:
            del self._attempts[name]
            if slot is not None:
                self._turns.end(slot)
            self._wake.set()
        self._plan(name, self._wall() + again)

    async def _consider(self, name: str, site: Site) -> float:
        known, now = self._known(name), self._wall()
        tenant = self._tenant(site)
        if (paused := self._pauses.get(tenant, _NO_PAUSE).until - now) > 0:
            return min(paused, AGAIN)
        # Read later, it could be that of another gateway's order, which ours would replace.
        revision = self._bucket.revision(certificate_key(name))
        record = CertificateRecord(site.names) if known is None else known.record
        held = known is not None and record.holder
        wanted = Wanted(
            name,
            served=True,
            retired=is_retired(site, self._desired()),
            next_at=record.next_at(int(now)),
            written=known.written if held and known is not None else None,
        )
        others = [*self._brought(), *self._above(name)]
        on = site.app_id is None or self._settings().section(CertsConfig).domains
        if (obstacle := unwanted(wanted, now, on=on, others=others)) is not None:
            self._obstacles[name] = obstacle.value
            return AGAIN if obstacle in (Obstacle.NOT_YET, Obstacle.BUSY) else COVERED
        authorities = self.authorities.names(name)
        first = turn(record.failures, len(authorities))
        in_order = (*authorities[first:], *authorities[:first])
        authority = self._available(in_order, tenant) or in_order[0]
        place = site.shown_at
        if site.way is Way.DNS and place is None and authority != LOCAL:
            changes = self._zone_changes
            place = await self._proofs.place(name.removeprefix(WILDCARD))
            if place is None and not await self._orderer.looks.persistent(name):
                self._obstacles[name] = Obstacle.NO_WAY.value
                return AGAIN if changes == self._zone_changes else SPREAD
        self._obstacles.pop(name, None)
        used = Used()
        if authority in KNOWN:
            # In a thread, for the first time it reads a long list.
            used = await asyncio.to_thread(self._recent.used, name, now, tenant)
        began = replace(
            record,
            names=site.names,
            holder=self._settings().gateway,
            answers=(),
            looking=False,
            tenant=tenant,
        )
        order = HeldOrder(self._bucket, began, revision)
        site = replace(site, shown_at=place)
        try:
            await order.write(began)
            follows = await self._orderer.order(order, site, authority, used)
        except asyncio.CancelledError:
            await order.release()
            raise
        reason = order.record.reason
        if not reason:
            self._resume(tenant)
        elif follows is not None and not follows.failed:
            self._unavailable[tenant, authority] = self._wall() + SKIP_SECONDS
            if self._available(in_order, tenant) is None:
                # After the pause, every CA gets another try.
                for other in in_order:
                    self._unavailable.pop((tenant, other), None)
                self._pause(tenant, reason)
        return 0.0

    def _available(self, authorities: Sequence[str], tenant: str) -> str | None:
        """Return the first CA that has not recently been unavailable for a tenant, or None."""
        now = self._wall()
        self._unavailable = {key: until for key, until in self._unavailable.items() if until > now}
        return next((ca for ca in authorities if (tenant, ca) not in self._unavailable), None)

    def _pause(self, tenant: str, reason: str) -> None:
        """Delay orders, because every CA is down or needs an operator to act.

        A tenant's domain may have provoked the error, so it pauses only that tenant's orders. An
        error in one of the platform's orders pauses all of them.
        """
        now = self._wall()
        last = self._pauses.get(tenant, _NO_PAUSE)
        if now >= last.until:
            seconds = min(LONGEST_REST, 60 * 2**last.count)
            self._pauses[tenant] = _Pause(now + seconds, last.count + 1, reason)

    def _resume(self, tenant: str) -> None:
        self._pauses.pop(tenant, None)
        self._pauses.pop(_PLATFORM, None)

    def _above(self, name: str) -> Iterator[Certificate]:
        """Yield the certificates of wildcards that cover a hostname."""
        parent = name.partition(".")[2]
        for other in (parent, f"{WILDCARD}{parent}"):
            if other != name:
                yield from self._sleeping.of(other)

    # ---- what is told ----

    async def renew(self, name: str) -> bool:
        """Order a certificate now. Return False if none has this name.

        If the gateway's own checks prevented the order, they are skipped. Some routers block
        connections from inside to the public address.

        Raises Conflict if an order is in progress, and StateUnavailable.
        """
        key = certificate_key(name)
        known, site = self._known(name), self._site(name)
        if site is None:
            return False
        record = CertificateRecord(site.names) if known is None else known.record
        held = known is not None and record.holder and self._wall() < known.written + LOST_AFTER
        if held or key in self._newer:
            raise Conflict(self._bucket.revision(key))
        asked = replace(
            record,
            holder="",
            failures=0,
            retry_after=0,
            looks=0,
            wanted=True,
            unseen=record.unseen or record.looks > 0,
        )
        await self._bucket.write(key, asked.encode(), self._bucket.revision(key))
        self._resume(self._tenant(site))
        return True

    async def bring(
        self, name: str, chain: bytes, key: bytes
    ) -> tuple[CertificateRecord | None, CertificateRecord]:
        """Store an operator's certificate for a hostname, which replaces the ordered one.

        Return the previous record, if there was one, and the new record.
        Raises CertificateRefused, Conflict, StateUnavailable.
        """
        record_key, site = certificate_key(name), self._site(name)
        known = self._known(name)
        names = (name,) if site is None else site.names
        found = read(chain, key, self._wall(), names, reject_unrelated=True)
        record = CertificateRecord(
            names,
            chain=found.chain.decode(),
            key=self._vault.seal(record_key, key),
            id=identifier(found.chain),
            not_before=int(found.not_before),
            not_after=int(found.not_after),
            lately=() if known is None else known.record.lately,
            by_operator=True,
        )
        await self._bucket.write(record_key, record.encode(), self._bucket.revision(record_key))
        return None if known is None else known.record, record

    async def listed(self) -> list[dict[str, Any]]:
        """Return all present and planned certificates, sorted by name."""
        found = []
        for number, name in enumerate(sorted({*self._own, *self._tenants.sites, *self._planned})):
            found.append(self._shown(name))
            if number % _AT_A_TIME == 0:
                await asyncio.sleep(0)
        return found

    def _shown(self, name: str) -> dict[str, Any]:
        known, site = self._known(name), self._site(name)
        record = CertificateRecord((name,)) if known is None else known.record
        reason = self._reason(name)
        return {
            "name": name,
            "names": list(record.names if site is None else site.names),
            "app_id": None if site is None else site.app_id,
            "state": state_of(record, self._wall()).value,
            "by_operator": record.by_operator,
            "not_after": record.not_after or None,
            "next_at": None if site is None else self._planned.get(name),
            "gateway": record.holder or None,
            "failures": record.failures,
            "reason": reason or None,
            "since": record.since if record.reason else None,
            "hint": hint(reason),
        }

    def _reason(self, name: str) -> str:
        """Return why there is no newer certificate, or ""."""
        known, obstacle = self._known(name), self._obstacles.get(name, "")
        if known is not None and known.record.reason:
            return known.record.reason
        return "" if obstacle == Obstacle.NOT_YET else obstacle

    @property
    def second_key_secrets(self) -> int | None:
        """The number of secrets that only the vault's second key opens. See `KeyRotation`."""
        return self._rotation.left

    def status(self) -> dict[str, Any]:
        """Return the section of the status."""
        return self._overview.status(self._wall())

    def families(self) -> Iterable[Family]:
        """Return the metrics."""
        return self._overview.families(self._wall())

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now with the certificates of the gateways' own names."""
        now = self._wall()
        pause = self._pauses.get(_PLATFORM, _NO_PAUSE)
        general = self._sleeping.locked or self._bucket.fault
        if not general and pause.until > now:
            general = f"all orders wait until {_moment(pause.until)}: {pause.reason}"
        for name in self._own:
            known = self._known(name)
            if self._obstacles.get(name) == Obstacle.COVERED:
                continue
            left = 0.0 if known is None else known.record.not_after - now
            facts = {"name": name, "why": self._course(name, general)}
            subject = Subject("certificate", name)
            if known is None or not self._sleeping.of(name):
                yield PartFault(CERTIFICATE_MISSING, facts, subject)
            elif _LEAST_LIFE * left < known.record.not_after - known.record.not_before:
                facts |= {
                    "ends": ends_in(left),
                    "effect": "Nothing fails yet." if left > 0 else "Browsers refuse to connect.",
                    "next": "See the reason and the next attempt: smartgw certs",
                }
                severity = Severity.CRITICAL if left <= 0 else None
                yield PartFault(CERTIFICATE_EXPIRING, facts, subject, severity)

    def _course(self, name: str, general: str) -> str:
        """Return why there is no newer certificate, and the next attempt, as the end of a line.

        `general`: why no name gets one.
        """
        reason = general or self._reason(name)
        next_at = self._planned.get(name, 0.0)
        parts = (
            f": {reason}" if reason else "",
            f"; next attempt at {_moment(next_at)}" if next_at > self._wall() else "",
        )
        return "".join(parts)


def _moment(unix: float) -> str:
    return f"{datetime.fromtimestamp(unix, UTC):%Y-%m-%d %H:%M} UTC"
