"""Decides whether a certificate can be ordered and from which CA, and runs the order (9.2, 9.3).

Recent orders are counted from the stored records, to stay within each CA's rate limits. A
certificate's record names the gateway that is ordering it, and all gateways serve the result.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from smartgw.base.hostnames import WILDCARD
from smartgw.base.settings.core import Settings
from smartgw.base.vault import Vault
from smartgw.features.certificates.acme.attempt import Orderer
from smartgw.features.certificates.acme.authorities import KNOWN, LOCAL
from smartgw.features.certificates.acme.dns_challenge import SPREAD, DnsProofs
from smartgw.features.certificates.acme.inventory import PLATFORM, CertificateInventory
from smartgw.features.certificates.acme.order_lease import HeldOrder
from smartgw.features.certificates.data.cache import SleepingCertificates
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site, is_retired
from smartgw.features.domains.names import proven_at
from smartgw.features.domains.public_suffixes import registered
from smartgw.state.interface import Conflict
from smartgw_certs.admission import Obstacle, Used, Wanted, Way, unwanted
from smartgw_certs.checks import read
from smartgw_certs.choice import Certificate
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import DAY, HOUR, turn

_DOMAIN_TERM: Final = 7 * DAY
_ORDER_TERM: Final = 3 * HOUR


class RecentOrders:
    """Tracks the orders of the last 7 days, to stay within the CA's rate limits."""

    def __init__(self) -> None:
        self._times: dict[str, tuple[Sequence[int], Sequence[int], str]] = {}

    def note(self, record: CertificateRecord, now: float) -> None:
        """Track a certificate's recent issuances and failures."""
        if max((*record.issues, *record.lately), default=0) > now - _DOMAIN_TERM:
            self._times[record.names[0]] = record.issues, record.lately, record.tenant

    def used(self, name: str, now: float, tenant: str = "") -> Used:
        """Return the rate limit usage for a name. An empty `tenant` means the platform.

        The first call loads the public suffix list.
        """
        domain = registered(proven_at(name))
        orders = of_domain = of_name = of_tenant = 0
        for other, (issued, failed, ordered_for) in [*self._times.items()]:
            times = (*issued, *failed)
            if max(times) < now - _DOMAIN_TERM:
                del self._times[other]
                continue
            recent = sum(at > now - _ORDER_TERM for at in times)
            orders += recent
            if tenant and ordered_for == tenant:
                of_tenant += recent
            issues = sum(at > now - _DOMAIN_TERM for at in issued)
            if f".{proven_at(other)}".endswith(f".{domain}"):
                of_domain += issues
            if other == name:
                of_name = issues
        return Used(orders, of_domain, of_name, of_tenant)


RECHECK_SECONDS: Final = 60.0
"""Delay before a name that cannot be ordered yet is checked again."""
COVERED_SECONDS: Final = 3_600.0
"""Delay before a name that needs no order, for example because of a wildcard, is checked again."""
MAX_PAUSE_SECONDS: Final = 3_600.0
"""The longest pause in ordering while every CA is unavailable."""
SKIP_SECONDS: Final = 600.0
"""Seconds for which orders go to the next CA after one was unavailable."""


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
        vault: Vault,
        proofs: DnsProofs,
        orderer: Orderer,
        cache: SleepingCertificates,
        uploaded: Callable[[], Sequence[Certificate]],
    ) -> None:
        self.authorities = orderer.authorities
        self.recent = RecentOrders()
        self.zone_changes = 0
        self._settings = settings
        self._inventory = inventory
        self._vault = vault
        self._proofs = proofs
        self._orderer = orderer
        self._cache = cache
        self._uploaded = uploaded
        self._pauses: dict[str, Pause] = {}
        self._unavailable: dict[tuple[str, str], float] = {}

    def pause_of(self, tenant: str) -> Pause:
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
        if (paused := self.pause_of(tenant).until - now) > 0:
            return min(paused, RECHECK_SECONDS)
        stored = inventory.get(name)
        # Read the revision together with the record. A later read could return the revision of
        # another gateway's order, which we would then overwrite.
        revision = inventory.bucket.revision(certificate_key(name))
        wanted = Wanted(
            name,
            served=True,
            retired=is_retired(site, inventory.desired()),
            next_at=stored.record.next_at(int(now)),
            written=stored.written if stored.record.holder else None,
        )
        others = [*self._uploaded(), *self._wildcards(name)]
        enabled = site.app_id is None or self._settings().section(AcmeConfig).custom_domains
        if (obstacle := unwanted(wanted, now, on=enabled, others=others)) is not None:
            inventory.obstacles[name] = obstacle
            temporary = obstacle in (Obstacle.NOT_YET, Obstacle.BUSY)
            return RECHECK_SECONDS if temporary else COVERED_SECONDS
        authorities = self.authorities.names(name)
        first = turn(stored.record.failures, len(authorities))
        candidates = (*authorities[first:], *authorities[:first])
        authority = self._available(candidates, tenant) or candidates[0]
        if site.way is Way.DNS and site.shown_at is None and authority != LOCAL:
            changes = self.zone_changes
            site = replace(site, shown_at=await self._proofs.place(name.removeprefix(WILDCARD)))
            if site.shown_at is None and not await self._orderer.looks.persistent(name):
                inventory.obstacles[name] = Obstacle.NO_WAY
                return RECHECK_SECONDS if changes == self.zone_changes else SPREAD
        inventory.obstacles.pop(name, None)
        used = Used()
        if authority in KNOWN:
            # In a thread, because the first call loads the public suffix list.
            used = await asyncio.to_thread(self.recent.used, name, now, tenant)
        started = replace(
            stored.record,
            names=site.names,
            holder=self._settings().gateway,
            answers=(),
            looking=False,
            tenant=tenant,
        )
        order = HeldOrder(inventory.bucket, started, revision)
        try:
            await order.write(started)
            consequence = await self._orderer.order(order, site, authority, used)
        except asyncio.CancelledError:
            await order.release()
            raise
        if not order.record.reason:
            self._resume(tenant)
        elif consequence is not None and not consequence.failed:
            self._unavailable[tenant, authority] = time.time() + SKIP_SECONDS
            if self._available(candidates, tenant) is None:
                self._pause(tenant, candidates, order.record.reason)
        return 0.0

    async def renew(self, name: str) -> bool:
        """Request a new certificate now. Return False if no certificate has this name.

        If the preflight checks blocked the last order, they are skipped, because some routers block
        connections from inside the network to its public address.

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
            looks=0,
            wanted=True,
            unseen=stored.record.unseen or stored.record.looks > 0,
        )
        await self._inventory.write(name, requested)
        self._resume(self._inventory.tenant(site))
        return True

    async def upload(
        self, name: str, chain: bytes, key: bytes
    ) -> tuple[CertificateRecord | None, CertificateRecord]:
        """Store an operator's certificate for a hostname, which replaces the ordered one.

        Returns:
            The previous record, if there was one, and the new record.

        Raises:
            CertificateRefused, Conflict, StateUnavailable.
        """
        site = self._inventory.site(name)
        stored = self._inventory.get(name)
        names = (name,) if site is None else site.names
        certificate = read(chain, key, time.time(), names, reject_unrelated=True)
        record = CertificateRecord(
            names,
            chain=certificate.chain.decode(),
            key=self._vault.seal(certificate_key(name), key),
            id=identifier(certificate.chain),
            not_before=int(certificate.not_before),
            not_after=int(certificate.not_after),
            lately=stored.record.lately,
            by_operator=True,
        )
        await self._inventory.write(name, record)
        return stored.record if stored.exists else None, record

    def _available(self, authorities: Sequence[str], tenant: str) -> str | None:
        """Return the first CA that has not recently been unavailable for a tenant, or None."""
        now = time.time()
        self._unavailable = {key: until for key, until in self._unavailable.items() if until > now}
        return next((ca for ca in authorities if (tenant, ca) not in self._unavailable), None)

    def _pause(self, tenant: str, authorities: Sequence[str], reason: str) -> None:
        """Delay orders, because every CA is down or needs an operator to act.

        A tenant's domain may have provoked the error, so it pauses only that tenant's orders. An
        error in one of the platform's orders pauses all of them.
        """
        # After the pause, every CA gets another try.
        for authority in authorities:
            self._unavailable.pop((tenant, authority), None)
        now = time.time()
        last = self.pause_of(tenant)
        if now >= last.until:
            seconds = min(MAX_PAUSE_SECONDS, 60 * 2**last.count)
            self._pauses[tenant] = Pause(now + seconds, last.count + 1, reason)

    def _resume(self, tenant: str) -> None:
        self._pauses.pop(tenant, None)
        self._pauses.pop(PLATFORM, None)

    def _wildcards(self, name: str) -> Iterator[Certificate]:
        """Yield the wildcard certificates that may cover a hostname."""
        parent = name.partition(".")[2]
        for other in (parent, f"{WILDCARD}{parent}"):
            if other != name:
                yield from self._cache.of(other)
