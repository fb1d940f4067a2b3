"""Decides whether a certificate can be ordered and from which CA, and runs the order.

Recent orders are counted from the stored records, to stay within each CA's rate limits. A
certificate's record names the gateway that is ordering it, and all gateways serve the result.
"""

import asyncio
import math
import time
from collections import Counter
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
from smartgw.features.certificates.data.cache import CertificateCache
from smartgw.features.certificates.data.records import (
    ORDER_WINDOW_SECONDS,
    CertificateRecord,
    certificate_key,
)
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site, is_retired
from smartgw.features.domains.names import proof_domain
from smartgw.features.domains.public_suffixes import registered_domain
from smartgw.settings.gateway import Settings
from smartgw.state.interface import Conflict
from smartgw_certs.admission import (
    LEASE_TTL_SECONDS,
    ChallengeType,
    Obstacle,
    OrderCandidate,
    RateLimitUsage,
    limits_exhausted,
    shared_domain_usage,
    skip_reason,
    with_reserve,
)
from smartgw_certs.checks import load_upload
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import DAY, ca_index
from smartgw_certs.selection import Certificate
from smartgw_hosts.backoff import backoff_delay

_DOMAIN_WINDOW_SECONDS: Final = 7 * DAY


class RecentOrders:
    """Tracks the orders of the last 7 days, to stay within the CA's rate limits."""

    def __init__(self) -> None:
        self._finished: dict[str, tuple[int, Sequence[int], Sequence[int], str]] = {}
        """For each name: the time of its last order, its issuances and failures, and its tenant."""
        self._in_progress: dict[str, tuple[str, float, float]] = {}
        """For each running order: its tenant, when its lease expires, and its first revision."""

    def in_progress(self, now: float, before: float = math.inf) -> dict[str, str]:
        """Return the tenant of each name that any gateway is ordering, up to revision `before`."""
        self._in_progress = {
            name: (tenant, until, started)
            for name, (tenant, until, started) in self._in_progress.items()
            if until > now
        }
        orders = self._in_progress.items()
        return {name: tenant for name, (tenant, _, started) in orders if started <= before}

    def track(self, record: CertificateRecord, now: float, revision: float = math.inf) -> None:
        """Track a certificate's recent orders. `revision` is that of the record, if it is known."""
        name = record.names[0]
        *_, started = self._in_progress.pop(name, (revision,))
        if record.holder:
            self._in_progress[name] = record.tenant, now + LEASE_TTL_SECONDS, min(started, revision)
        last = max((*record.issued_at, *record.recent_failures), default=0)
        if last > now - _DOMAIN_WINDOW_SECONDS:
            self._finished[name] = last, record.issued_at, record.recent_failures, record.tenant

    def usage(
        self,
        name: str,
        now: float,
        tenant: str = "",
        *,
        shared: bool = False,
        before: float = math.inf,
    ) -> RateLimitUsage:
        """Return the rate limit usage for a name, including the other orders in progress.

        Args:
            tenant: The tenant to charge, or empty for the platform.
            shared: Whether tenants share the name's registered domain, so that each gets a share.
            before: The revision at which the name's order began. Later orders are not counted,
                because they count this order.
        """
        suffix = f".{registered_domain(proof_domain(name))}"
        running = self.in_progress(now, before)
        running.pop(name, None)
        orders = Counter(running.values())
        issues = Counter(owner for other, owner in running.items() if f".{other}".endswith(suffix))
        per_name = 0
        for other, (last, issued, failed, owner) in [*self._finished.items()]:
            if last > now - ORDER_WINDOW_SECONDS:
                orders[owner] += sum(at > now - ORDER_WINDOW_SECONDS for at in (*issued, *failed))
            if last < now - _DOMAIN_WINDOW_SECONDS:
                del self._finished[other]
            elif f".{other}".endswith(suffix):
                count = sum(at > now - _DOMAIN_WINDOW_SECONDS for at in issued)
                issues[owner] += count
                per_name += count if other == name else 0
        per_domain = shared_domain_usage(issues, tenant) if shared else issues.total()
        return RateLimitUsage(orders.total(), per_domain, per_name, orders[tenant] if tenant else 0)


RECHECK_SECONDS: Final = 60.0
"""Delay before a name that cannot be ordered yet is checked again."""
COVERED_SECONDS: Final = 3_600.0
"""Delay before a name that needs no order, for example because of a wildcard, is checked again."""
MAX_PAUSE_SECONDS: Final = 3_600.0
"""The longest pause in ordering while every CA is unavailable."""
SKIP_SECONDS: Final = 600.0
"""Seconds for which orders go to the next CA after one was unavailable."""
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
        recent: The recently issued certificates, which count toward the CAs' rate limits.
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
            temporary = obstacle in (Obstacle.NOT_YET, Obstacle.BUSY)
            return RECHECK_SECONDS if temporary else COVERED_SECONDS
        cas = self.authorities.candidates(name)
        first = ca_index(stored.record.failures, len(cas))
        candidates = (*cas[first:], *cas[:first])
        ca = self._available(candidates, tenant) or candidates[0]
        if site.challenge_type is ChallengeType.DNS and site.txt_name is None and ca != LOCAL:
            changes = self.zone_changes
            domain = name.removeprefix(WILDCARD)
            txt_name = await self._proofs.record_name(domain, site.allowed_alias)
            # Only a first wildcard waits, because its hostnames get their own certificates in the
            # meantime. A renewal must be tried, and reported if it fails.
            can_wait = site.app_id is None and not stored.record.chain
            if can_wait and txt_name and await self._proofs.awaits_delegation(txt_name):
                txt_name = None
            site = replace(site, txt_name=txt_name)
            if site.txt_name is None and not await self._orderer.preflight.persistent_records(name):
                inventory.obstacles[name] = Obstacle.NO_CHALLENGE
                return RECHECK_SECONDS if changes == self.zone_changes else PROPAGATION_SECONDS
        inventory.obstacles.pop(name, None)
        # No other await until the order is tracked, so that concurrent attempts count each other.
        is_new = site.under_base and not stored.record.chain
        if is_new and limits_exhausted(await self._usage(site, tenant, ca)):
            # Any number of apps may be waiting, so they are turned down without a write.
            inventory.obstacles[name] = Obstacle.LIMITS
            return RECHECK_SECONDS if self.recent.in_progress(now) else COVERED_SECONDS
        is_automatic = not stored.record.renewal_requested
        if is_automatic and stored.record.is_premature(now) and not self._admit_premature(name):
            inventory.obstacles[name] = Obstacle.NOT_YET
            return RECHECK_SECONDS
        await self._order(
            site, stored.record, revision, tenant=tenant, ca=ca, candidates=candidates
        )
        return 0.0

    async def _order(
        self,
        site: Site,
        record: CertificateRecord,
        revision: int,
        *,
        tenant: str,
        ca: str,
        candidates: Sequence[str],
    ) -> None:
        """Take the lease on an order and run it, then pause or resume the tenant's orders."""
        inventory = self._inventory
        started = replace(
            record,
            names=site.names,
            holder=self._settings().gateway,
            answers=(),
            preflight_requested=False,
            tenant=tenant,
        )
        order = OrderLease(inventory.bucket, started, revision)
        self.recent.track(started, time.time())
        try:
            await order.write(started)
            # Another gateway may have begun an order that this gateway has not seen yet.
            await inventory.bucket.catch_up(order.revision)
            usage = await self._usage(site, tenant, ca, before=order.revision)
            decision = await self._orderer.order(order, site, ca, usage)
        except asyncio.CancelledError:
            await order.release()
            raise
        except Conflict:
            self.recent.track(inventory.get(site.names[0]).record, time.time())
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

    async def _usage(
        self, site: Site, tenant: str, ca: str, *, before: float = math.inf
    ) -> RateLimitUsage:
        """Return the rate limit usage. Tenants share the registered domain of a base domain."""
        if ca not in PUBLIC_CAS:
            return RateLimitUsage()
        name = site.names[0]
        # In a thread, because the first call loads the public suffix list.
        domain = await asyncio.to_thread(registered_domain, proof_domain(name))
        shared = domain in map(registered_domain, self._settings().base_domains)
        usage = self.recent.usage(name, time.time(), tenant, shared=shared, before=before)
        # Apps must not use up the limit for the wildcard certificate that would replace theirs.
        return with_reserve(usage) if site.app_id is None else usage

    async def renew(self, name: str, *, ends_pause: bool = True) -> bool:
        """Request a new certificate now. Return False if no certificate has this name.

        If the preflight checks blocked the last order, they are skipped, because some routers block
        connections from inside the network to its public address.

        Args:
            ends_pause: Whether to end a pause in ordering, which affects other names too.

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
        await self._inventory.write(name, record)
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
