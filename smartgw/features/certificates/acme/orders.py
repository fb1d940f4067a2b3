"""Decides whether a certificate can be ordered and from which CA, and runs the order.

A certificate's record names the gateway that is ordering it, and all gateways serve the result.
"""

import asyncio
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from smartgw.base.encryption import Encryptor
from smartgw.base.hostnames import WILDCARD
from smartgw.features.certificates.acme.accounts import LOCAL, PUBLIC_CAS
from smartgw.features.certificates.acme.attempt import Orderer
from smartgw.features.certificates.acme.dns_challenge import (
    PROPAGATION_SECONDS,
    DnsChallengePublisher,
)
from smartgw.features.certificates.acme.inventory import PLATFORM, CertificateInventory
from smartgw.features.certificates.acme.order_lease import OrderLease
from smartgw.features.certificates.acme.recent_orders import RecentOrders
from smartgw.features.certificates.data.cache import CertificateCache
from smartgw.features.certificates.data.records import (
    CertificateRecord,
    certificate_key,
)
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site, is_retired
from smartgw.features.domains.names import proof_domain
from smartgw.settings.gateway import Settings
from smartgw.state.interface import Conflict
from smartgw_certs.admission import (
    ChallengeType,
    Obstacle,
    OrderCandidate,
    skip_reason,
)
from smartgw_certs.checks import load_upload
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import DAY, SECONDS_PER_REPAIR_CHECK, ca_index
from smartgw_certs.selection import Certificate
from smartgw_dns.public_suffixes import registered_domain
from smartgw_hosts.backoff import backoff_delay

RECHECK_SECONDS: Final = 60.0
"""Delay before a name that cannot be ordered yet is checked again."""
COVERED_SECONDS: Final = 3_600.0
"""Delay before a name that needs no order, for example because of a wildcard, is checked again."""
MAX_PAUSE_SECONDS: Final = 3_600.0
"""The longest pause in ordering while every CA is unavailable."""
SKIP_SECONDS: Final = 600.0
"""Seconds for which orders go to the next CA after one was unavailable."""
UNDELEGATED_SECONDS: Final = DAY
"""The time between orders through a hosted zone that the resolver does not show as delegated."""
PREMATURE_SECONDS: Final = 600.0
"""The time between a gateway's attempts to replace a name's certificate that is not valid yet."""


@dataclass(frozen=True, slots=True)
class Pause:
    """A pause in ordering. `until` is a Unix time, and `count` the number of consecutive pauses."""

    until: float = 0.0
    count: int = 0
    reason: str = ""


class OrderRunner:
    """Runs the orders that the scheduler starts, and the operator's renewals and uploads.

    Args:
        uploaded: Returns the certificates in the operator's files.

    Attributes:
        recent: The recent orders that count toward the limits for new names.
        zone_changes: Incremented by the scheduler whenever a DNS zone changes.
    """

    def __init__(
        self,
        settings: Callable[[], Settings],
        inventory: CertificateInventory,
        *,
        encryptor: Encryptor,
        proofs: DnsChallengePublisher,
        orderer: Orderer,
        cache: CertificateCache,
        uploaded: Callable[[], Sequence[Certificate]],
    ) -> None:
        self.authorities = orderer.accounts
        self.recent = RecentOrders()
        self.zone_changes = 0
        self._settings = settings
        self._inventory = inventory
        self._encryptor = encryptor
        self._proofs = proofs
        self._orderer = orderer
        self._cache = cache
        self._uploaded = uploaded
        self._pauses: dict[str, Pause] = {}
        self._unavailable: dict[tuple[str, str], float] = {}
        self._forced: set[str] = set()
        """The names that the operator has asked this gateway to order, whatever our count says."""
        self._premature: dict[str, float] = {}
        """When each recent replacement of a premature certificate began (monotonic), in order."""

    def last_pause(self, tenant: str) -> Pause:
        """Return the last pause of a tenant's orders. A pause of `PLATFORM` stops all orders."""
        return self._pauses.get(tenant) or Pause()

    async def run(self, site: Site) -> float:
        """Order a certificate if it is due. Return the seconds until the next check.

        Raises:
            Conflict: Another gateway has the order.
            StateUnavailable: The order's progress cannot be stored.
        """
        inventory = self._inventory
        name = site.names[0]
        now = time.time()
        tenant = inventory.tenant(site)
        if (paused := self.last_pause(tenant).until - now) > 0:
            return min(paused, RECHECK_SECONDS)
        stored = inventory.get(name)
        # Read the revision together with the record. A later read could return the revision of
        # another gateway's order, which we would then overwrite.
        revision = inventory.bucket.revision(certificate_key(name))
        candidate = OrderCandidate(
            name,
            served=True,
            retired=is_retired(site, inventory.state()),
            next_at=stored.record.next_at(int(now)),
            written=stored.written if stored.record.holder else None,
        )
        others = [*self._uploaded(), *self._wildcards(name)]
        is_custom = site.app_id is not None and not site.under_base
        enabled = not is_custom or self._settings().section(AcmeConfig).custom_domains
        if (obstacle := skip_reason(candidate, now, enabled=enabled, others=others)) is not None:
            inventory.obstacles[name] = obstacle
            if obstacle in (Obstacle.NOT_YET, Obstacle.BUSY):
                return RECHECK_SECONDS
            inventory.delayed_since.pop(name, None)
            return COVERED_SECONDS
        cas = self.authorities.candidates(name)
        first = ca_index(stored.record.failures, len(cas))
        candidates = (*cas[first:], *cas[:first])
        ca = self._available(candidates, tenant) or candidates[0]
        if site.txt_name is not None and not self._proofs.is_managed(site.txt_name):
            # The CNAME record has proved the domain, but we cannot answer at its target.
            fallback = ChallengeType.DNS if name.startswith(WILDCARD) else ChallengeType.HTTP
            site = replace(
                site, challenge_type=fallback, txt_name=None, allowed_alias=site.txt_name
            )
        is_undelegated = False
        if site.challenge_type is ChallengeType.DNS and site.txt_name is None and ca != LOCAL:
            changes = self.zone_changes
            domain = name.removeprefix(WILDCARD)
            txt_name = await self._proofs.record_name(domain, site.allowed_alias)
            is_undelegated = await self._awaits_delegation(site, stored.record, txt_name)
            if is_undelegated:
                since = max(inventory.delayed_since.setdefault(name, now), stored.record.failed_at)
                txt_name = txt_name if now >= since + UNDELEGATED_SECONDS else None
            site = replace(site, txt_name=txt_name)
            if site.txt_name is None and not await self._orderer.preflight.persistent_records(name):
                inventory.obstacles[name] = Obstacle.NO_CHALLENGE
                return RECHECK_SECONDS if changes == self.zone_changes else PROPAGATION_SECONDS
        # An order through an undelegated zone is expected to fail, so it must not raise a problem.
        if not (is_undelegated and site.txt_name):
            inventory.obstacles.pop(name, None)
        record = replace(stored.record, names=site.names, tenant=tenant)
        if ca in PUBLIC_CAS:
            # The first call loads the public suffix list, which would block the event loop.
            await asyncio.to_thread(registered_domain, proof_domain(name))
        # No other await until the order is tracked, so that concurrent attempts count each other.
        if (delay := self._limit_delay(site, record, ca)) > 0:
            # Any number of names may be waiting, so they cause no write and are checked in turn.
            inventory.obstacles[name] = Obstacle.LIMITS
            max_delay = RECHECK_SECONDS if self.recent.in_progress(now) else COVERED_SECONDS
            spread = SECONDS_PER_REPAIR_CHECK * len(inventory.delayed_since)
            return min(delay, max_delay) + random.uniform(0, spread)
        is_automatic = not stored.record.renewal_requested
        if is_automatic and stored.record.is_premature(now) and not self._admit_premature(name):
            inventory.obstacles[name] = Obstacle.NOT_YET
            return RECHECK_SECONDS
        await self._order(site, record, revision, ca=ca, candidates=candidates)
        return 0.0

    async def _awaits_delegation(
        self, site: Site, record: CertificateRecord, txt_name: str | None
    ) -> bool:
        """Return whether an order should wait until the zone of its challenge is delegated.

        Only a first wildcard waits, because its hostnames get their own certificates in the
        meantime. A renewal must be tried, and reported if it fails.
        """
        if txt_name is None or site.app_id is not None or record.chain or record.renewal_requested:
            return False
        return await self._proofs.awaits_delegation(txt_name)

    async def _order(
        self,
        site: Site,
        record: CertificateRecord,
        revision: int,
        *,
        ca: str,
        candidates: Sequence[str],
    ) -> None:
        """Take the lease on an order and run it, then pause or resume the tenant's orders."""
        inventory = self._inventory
        name, tenant = site.names[0], record.tenant
        started = replace(
            record,
            holder=self._settings().gateway,
            answers=(),
            preflight_requested=False,
        )
        order = OrderLease(inventory.bucket, started, revision)
        self.recent.track(started, time.time())
        try:
            await order.write(started)
            # Another gateway may have begun an order that this gateway has not seen yet.
            await inventory.bucket.catch_up(order.revision)
            if self._limit_delay(site, record, ca, before=order.revision) > 0:
                decision = None
                await order.write(started.preflight_failed(Obstacle.LIMITS.value, int(time.time())))
            else:
                self._forced.discard(name)
                inventory.delayed_since.pop(name, None)
                orders = self.recent.account_orders(time.time()) if ca in PUBLIC_CAS else 0
                decision = await self._orderer.order(order, site, ca, orders)
        except asyncio.CancelledError:
            await order.release()
            raise
        except Conflict:
            self.recent.track(inventory.get(name).record, time.time())
            raise
        self.recent.track(order.record, time.time())
        if not order.record.reason:
            self._resume(tenant)
        elif decision is not None and not decision.failed:
            self._unavailable[tenant, ca] = time.time() + SKIP_SECONDS
            if self._available(candidates, tenant) is None:
                self._pause(tenant, candidates, order.record.reason, decision.wait)

    def _admit_premature(self, name: str) -> bool:
        """Return whether to replace a certificate that is not valid yet, and count the attempt.

        Gateways whose clocks disagree would otherwise replace each other's certificates in a loop,
        because neither can rely on the times that the other has stored.
        """
        now = time.monotonic()
        attempts = self._premature
        while attempts and attempts[oldest := next(iter(attempts))] <= now - PREMATURE_SECONDS:
            del attempts[oldest]
        if name in attempts:
            return False
        attempts[name] = now
        return True

    def _limit_delay(
        self, site: Site, record: CertificateRecord, ca: str, *, before: float = math.inf
    ) -> float:
        """Return the seconds for which the limits for new names delay an order, or 0.

        The operator's own orders never wait, because apps leave part of each limit to them.
        """
        name, now = site.names[0], time.time()
        is_forced = record.renewal_requested and name in self._forced
        if ca not in PUBLIC_CAS or site.app_id is None or is_forced:
            return 0.0
        delayed_since = self._inventory.delayed_since
        allowed_at = self.recent.allowed_at(
            record,
            now,
            waiting_since=delayed_since.get(name, now),
            base_domains=self._settings().base_domains,
            before=before,
        )
        if allowed_at <= now:
            return 0.0
        delayed_since.setdefault(name, now)
        return allowed_at - now

    async def renew(self, name: str, *, ends_pause: bool = True) -> bool:
        """Request a new certificate now. Return False if no certificate has this name.

        If a preflight check held back the last order, the CA is asked anyway.

        Args:
            ends_pause: Whether the request is the operator's. It then also ends a pause in ordering
                and overrides the limits for new names, both of which affect other names.

        Raises:
            Conflict: An order is in progress.
            StateUnavailable: The request cannot be stored.
        """
        if (site := self._inventory.site(name)) is None:
            return False
        key = certificate_key(name)
        stored = self._inventory.get(name)
        if time.time() < stored.held_until or key in self._inventory.newer:
            raise Conflict(self._inventory.bucket.revision(key))
        requested = replace(
            stored.record,
            holder="",
            failures=0,
            retry_after=0,
            preflight_failures=0,
            renewal_requested=True,
            skip_preflight=stored.record.skip_preflight or stored.record.preflight_failures > 0,
        )
        # The write wakes the scheduler, which would go back to sleep if it still saw the pause.
        if ends_pause:
            self._forced.add(name)
            self._resume(self._inventory.tenant(site))
        await self._inventory.write(name, requested)
        return True

    async def retry(self, name: str) -> None:
        """End the backoff of a failing certificate. Raises Conflict or StateUnavailable."""
        if self._inventory.get(name).record.reason:
            await self.renew(name)

    async def recheck(self, name: str, *, by_operator: bool = False) -> None:
        """Retry a failing certificate as early as the CA's limits allow.

        Unlike `renew`, this never skips the preflight checks or replaces a good certificate.
        The operator's request also ends a pause in ordering. Raises StateUnavailable.
        """
        record = self._inventory.get(name).record
        if not record.reason:
            return
        if by_operator:
            self._resume(self._inventory.tenant(self._inventory.site(name)))
        updated = record.rechecked(int(time.time()), by_operator=by_operator)
        if updated != record and not record.holder:
            with suppress(Conflict):  # another gateway has just started an attempt
                await self._inventory.write(name, updated)

    async def upload(
        self, name: str, chain: bytes, key: bytes, *, uploader: str = ""
    ) -> tuple[CertificateRecord | None, CertificateRecord]:
        """Store an uploaded certificate for a hostname, which replaces the ordered one.

        Args:
            uploader: The tenant that uploads it, or empty for the operator.

        Returns:
            The previous record, if there was one, and the new record.

        Raises:
            CertificateRefused, Conflict, StateUnavailable.
        """
        site = self._inventory.site(name)
        stored = self._inventory.get(name)
        names = (name,) if site is None else site.names
        certificate = load_upload(chain, key, time.time(), names)
        record = CertificateRecord(
            names,
            chain=certificate.chain.decode(),
            key=self._encryptor.seal(certificate_key(name), key),
            id=identifier(certificate.chain),
            not_before=int(certificate.not_before),
            not_after=int(certificate.not_after),
            recent_failures=stored.record.recent_failures,
            uploaded=True,
        )
        if uploader:
            # An upload must not reset the tenant's share of the CA's rate limits.
            previous = stored.record
            record = replace(
                record, uploader=uploader, issued_at=previous.issued_at, tenant=previous.tenant
            )
        try:
            await self._inventory.write(name, record)
        except Conflict as conflict:
            await self._inventory.bucket.catch_up(conflict.revision)
            latest = self._inventory.get(name).record
            if latest == stored.record or latest.id != stored.record.id:
                raise
            # An order has only noted its progress, and there is still the same certificate.
            return await self.upload(name, chain, key, uploader=uploader)
        return stored.record if stored.exists else None, record

    async def delete_upload(self, name: str) -> CertificateRecord | None:
        """Delete and return an upload that no order would replace, or return None if there is none.

        Raises:
            Conflict, StateUnavailable.
        """
        record = self._inventory.get(name).record
        if not record.uploaded or self._inventory.site(name) is not None:
            return None
        await self._inventory.write(name, None)
        return record

    def _available(self, cas: Sequence[str], tenant: str) -> str | None:
        """Return the first CA that has not recently been unavailable for a tenant, or None."""
        now = time.time()
        self._unavailable = {key: until for key, until in self._unavailable.items() if until > now}
        return next((ca for ca in cas if (tenant, ca) not in self._unavailable), None)

    def _pause(self, tenant: str, cas: Sequence[str], reason: str, retry_after: int) -> None:
        """Pause ordering because every CA is down or requires operator action.

        An error in a tenant's order pauses only that tenant's orders, because the tenant's domain
        may have caused it. An error in a platform order pauses all orders.
        """
        # After the pause, every CA gets another try.
        for ca in cas:
            self._unavailable.pop((tenant, ca), None)
        now = time.time()
        last = self.last_pause(tenant)
        if now >= last.until:
            seconds = backoff_delay(last.count, 60, MAX_PAUSE_SECONDS)
            seconds = max(seconds, min(retry_after, MAX_PAUSE_SECONDS))
            self._pauses[tenant] = Pause(now + seconds, last.count + 1, reason)

    def _resume(self, tenant: str) -> None:
        self._pauses.pop(tenant, None)
        self._pauses.pop(PLATFORM, None)

    def _wildcards(self, name: str) -> Iterator[Certificate]:
        """Yield the wildcard certificates that may cover a hostname."""
        if name.startswith(WILDCARD) and name in self._inventory.own:
            return  # the base domain's certificate will lose the wildcard when it is renewed
        parent = name.partition(".")[2]
        for other in (parent, f"{WILDCARD}{parent}"):
            if other != name:
                yield from self._cache.by_name(other)
