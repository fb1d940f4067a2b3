"""Counts the recent orders for new names, from the records that all gateways have stored."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.features.domains.names import proof_domain
from smartgw_certs import limits
from smartgw_certs.admission import LEASE_TTL_SECONDS, Obstacle
from smartgw_certs.limits import Limit, Refusal, Usage, allowed_at, refused_limit
from smartgw_certs.schedule import CLOCK_TOLERANCE
from smartgw_dns.public_suffixes import registered_domain

_ANY_DOMAIN: Final = ""
_CLEANING_SECONDS: Final = 600


@dataclass(frozen=True, slots=True)
class _Attempt:
    """An attempt in progress.

    Attributes:
        until: When its lease expires.
        revision: The revision at which it began.
        is_recheck: Whether it repeats a failed check, and so will probably place no order.
    """

    tenant: str
    until: float
    revision: float
    is_recheck: bool


class _Ledger:
    """What has counted toward one limit, by name."""

    def __init__(self, limit: Limit) -> None:
        self.limit = limit
        self._spent: dict[str, tuple[Sequence[int], str]] = {}
        self._refusals: dict[str, Refusal] = {}
        self._names: dict[str, set[str]] = {}
        """The names in `_spent` and `_refusals`, by each of the domains that they are in."""
        self._cleaned_at = -math.inf

    def track(self, record: CertificateRecord, times: Sequence[int], now: float) -> None:
        """Note when a name has used tokens, and whether the CA has refused it one."""
        name = record.names[0]
        if any(self._counts(at, now) for at in times):
            self._spent[name] = times, record.tenant
        if refused_limit(record.reason) is self.limit and self._counts(record.failed_at, now):
            self._refusals[name] = Refusal(record.failed_at, record.retry_after)
        if name in self._spent or name in self._refusals:
            for domain in _domains_of(name):
                self._names.setdefault(domain, set()).add(name)

    def usage(
        self, domain: str, attempts: dict[str, _Attempt], now: float, *, by_tenant: bool = True
    ) -> Usage:
        """Return the usage of the names in a registered domain, or of all names."""
        self._forget(now)
        names = self._names.get(domain, ())
        running = [attempt for name, attempt in attempts.items() if domain in _domains_of(name)]
        refusals = (
            refusal
            for refusal in map(self._refusals.get, names)
            if refusal is not None and refusal.at > now - self.limit.period
        )
        return Usage(
            spent=[
                (at, tenant if by_tenant else "")
                for times, tenant in filter(None, map(self._spent.get, names))
                for at in times
                if self._counts(at, now)
            ],
            running=[attempt.tenant if by_tenant else "" for attempt in running],
            is_busy=not all(attempt.is_recheck for attempt in running),
            refusal=max(refusals, key=lambda refusal: refusal.at, default=None),
        )

    def _counts(self, at: float, now: float) -> bool:
        return now - self.limit.period < at <= now + CLOCK_TOLERANCE

    def _forget(self, now: float) -> None:
        """Free the names that no longer count. This visits all of them, so it runs rarely."""
        if abs(now - self._cleaned_at) < _CLEANING_SECONDS:
            return
        self._cleaned_at = now
        cutoff = now - self.limit.period
        old = {name for name, (times, _) in self._spent.items() if max(times) <= cutoff}
        for name in old:
            del self._spent[name]
        for name in [name for name, refusal in self._refusals.items() if refusal.at <= cutoff]:
            del self._refusals[name]
            old.add(name)
        for name in old:
            if name in self._spent or name in self._refusals:
                continue
            for domain in _domains_of(name):
                self._names[domain].remove(name)
                if not self._names[domain]:
                    del self._names[domain]


def _domains_of(name: str) -> Iterator[str]:
    """Yield a name and every domain above it, ending with `_ANY_DOMAIN`."""
    while name:
        yield name
        name = name.partition(".")[2]
    yield _ANY_DOMAIN


class RecentOrders:
    """Tracks what counts toward Let's Encrypt's limits for new names."""

    def __init__(self) -> None:
        self._orders = _Ledger(limits.ACCOUNT_ORDERS)
        self._certificates = _Ledger(limits.DOMAIN_CERTIFICATES)
        self._attempts: dict[str, _Attempt] = {}

    def track(self, record: CertificateRecord, now: float, revision: float = math.inf) -> None:
        """Track a certificate's recent orders. `revision` is that of the record, if it is known."""
        name = record.names[0]
        if (previous := self._attempts.pop(name, None)) is not None:
            revision = min(previous.revision, revision)
        if record.holder and record.is_new_name:
            is_recheck = record.preflight_failures > 0 and record.reason != Obstacle.LIMITS
            until = now + LEASE_TTL_SECONDS
            self._attempts[name] = _Attempt(record.tenant, until, revision, is_recheck)
        first = record.first_issued_at
        issued = () if first is None else (first,)
        failed = (at for at in record.recent_failures if record.is_new_name or at <= (first or 0))
        self._orders.track(record, (*failed, *issued), now)
        self._certificates.track(record, issued, now)

    def in_progress(self, now: float) -> bool:
        """Return whether any gateway is attempting to get a name's first certificate."""
        return any(attempt.until > now for attempt in self._attempts.values())

    def account_orders(self, now: float) -> int:
        """Return the number of finished orders that count toward the account's limit."""
        return len(self._orders.usage(_ANY_DOMAIN, {}, now).spent)

    def allowed_at(
        self,
        record: CertificateRecord,
        now: float,
        *,
        waiting_since: float,
        base_domains: Sequence[str] = (),
        before: float = math.inf,
    ) -> float:
        """Return when the limits let `record.tenant` order this certificate. It may be in the past.

        Args:
            waiting_since: When the limits first delayed the order.
            base_domains: Tenants share the registered domains of these, so each gets a share.
            before: The revision at which the name's order began. Later orders are not counted,
                because they count this order.
        """
        if not record.is_new_name:
            return now
        name = record.names[0]
        self._attempts = {key: each for key, each in self._attempts.items() if each.until > now}
        others = {
            other: attempt
            for other, attempt in self._attempts.items()
            if other != name and attempt.revision <= before
        }
        domain = registered_domain(proof_domain(name))
        is_shared = domain in map(registered_domain, base_domains)
        account = self._orders.usage(_ANY_DOMAIN, others, now)
        issued = self._certificates.usage(domain, others, now, by_tenant=is_shared)
        return max(
            allowed_at(self._orders.limit, account, record.tenant, waiting_since, now),
            allowed_at(self._certificates.limit, issued, record.tenant, waiting_since, now),
        )
