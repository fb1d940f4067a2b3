"""Reports certificate states, counts and suggested fixes to operators."""

import heapq
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final

from smartgw.base.hostnames import WILDCARD, wildcard_of
from smartgw.features.certificates.acme.inventory import PLATFORM, CertificateInventory
from smartgw.features.certificates.acme.orders import OrderRunner
from smartgw.features.certificates.coverage import EXPIRING_DIVISOR, Coverage
from smartgw.features.certificates.data.cache import CertificateCache
from smartgw.features.certificates.data.files import expiry_finding
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.features.certificates.probes.findings import CDN_FIXES
from smartgw.features.certificates.problems import (
    CERTIFICATE_MISSING,
    CERTIFICATE_RATE_LIMITED,
)
from smartgw.features.certificates.tenants import redact_failure
from smartgw.features.domains.proofs import ProofFailure
from smartgw.telemetry.metrics import Family, gauge
from smartgw.telemetry.problem import Finding, Subject
from smartgw_certs.admission import Obstacle

HINTS: Final = MappingProxyType(
    {
        **CDN_FIXES,
        Obstacle.OFF.value: "set acme.custom_domains = true",
        Obstacle.NO_CHALLENGE.value: (
            "for a base domain, run `smartgw certs dns-provider`, or host a zone that contains its "
            "_acme-challenge record; for a custom domain, add the _acme-challenge CNAME record "
            "that `smartgw domains show` lists, and host its target"
        ),
        Obstacle.LIMITS.value: (
            "wait for the CA's rate limit; apps under a base domain can instead share a wildcard "
            "certificate, see `smartgw certs dns-provider`"
        ),
        Obstacle.CAA.value: (
            "allow the CA in the domain's CAA records, and correct or remove any accounturi or "
            "validationmethods parameter"
        ),
        ProofFailure.HTTP_UNREACHABLE.value: (
            "forward port 80 of this address to a gateway, or remove the address from DNS; if it "
            "is unreachable only from the gateways, run `smartgw certs renew`"
        ),
        ProofFailure.HTTP_ANSWER.value: (
            "a different server answers at this address; remove the address from DNS, or, if it "
            "is a CDN, make it forward /.well-known/ to the gateways"
        ),
        ProofFailure.ADDRESS_REFUSED.value: (
            "the domain resolves to a private address; fix its DNS records"
        ),
        ProofFailure.NO_ANSWER.value: (
            "the domain's name servers do not respond; check that they are running"
        ),
        ProofFailure.NOT_PROPAGATED.value: (
            "make sure that all of the zone's name servers are in sync with the primary"
        ),
        "dns_update": "allow the key in acme.dns_updates to change TXT records on this server",
        "dns_provider": "check the credentials, and store them with `smartgw certs dns-provider`",
        "dns_wildcard": "create this record, so that the challenge does not hide CNAME targets",
        "connection": "forward port 80 of the domain to a gateway",
        "unauthorized": "a different server answers for this domain; remove its address from DNS",
        "rateLimited": "wait for the next order, which is planned for when the CA allows it",
        "rejectedIdentifier": "the CA does not issue for this name; use `smartgw certs upload`",
        "dns": "fix the domain's DNS records",
    }
)


def hint(reason: str) -> str | None:
    """Return a suggested fix for a failure reason, or None if there is no specific advice."""
    if reason.startswith(ProofFailure.HTTP_UNREACHABLE) and reason.endswith(" has no address"):
        return "create an A, ALIAS or CNAME record that points the domain to the gateways"
    if reason.startswith("the CA cannot be reached"):
        return "check the CA's status, and that the gateways can make outbound HTTPS connections"
    return HINTS.get(reason.partition(":")[0])


MAX_MISSING_LISTED: Final = 3
"""The maximum number of missing certificates listed in the status."""
_MAX_STALE: Final = 1_000


class CertificateState(StrEnum):
    """The state of a hostname's certificate."""

    VALID = "valid"
    FAILING = "failing"
    ORDERING = "ordering"
    MISSING = "missing"


def state_of(record: CertificateRecord, now: float) -> CertificateState:
    """Return a certificate's state. `failing` means that it is valid but its renewal failed."""
    if record.holder:
        return CertificateState.ORDERING
    if not record.chain or record.not_after <= now:
        return CertificateState.MISSING
    return CertificateState.FAILING if record.reason else CertificateState.VALID


class CertificateOverview:
    """Counts certificates by state and tracks the earliest expiry."""

    def __init__(self) -> None:
        self._names: dict[str, tuple[CertificateState, int]] = {}
        self._counts = Counter[CertificateState]()
        self._missing: dict[str, None] = {}
        self._expiries: list[tuple[int, str]] = []

    def update(self, name: str, record: CertificateRecord | None, now: float) -> None:
        """Record a name's current state, or remove the name if `record` is None."""
        previous = self._names.pop(name, None)
        self._missing.pop(name, None)
        if previous is not None:
            self._counts[previous[0]] -= 1
        if record is None:
            return
        state = state_of(record, now)
        self._names[name] = state, record.not_after
        self._counts[state] += 1
        if not record.chain or record.not_after <= now:
            self._missing[name] = None
        elif previous is None or previous[1] != record.not_after:
            heapq.heappush(self._expiries, (record.not_after, name))
            if len(self._expiries) > 2 * len(self._names) + _MAX_STALE:
                self._expiries = [
                    (end, name) for name, (_, end) in self._names.items() if end > now
                ]
                heapq.heapify(self._expiries)

    def seconds_left(self, now: float) -> float | None:
        """Return the seconds until the earliest expiry, or None if no certificate is valid."""
        while self._expiries:
            end, name = self._expiries[0]
            state, current_expiry = self._names.get(name, (None, 0))
            if current_expiry == end and end > now:
                return end - now
            heapq.heappop(self._expiries)
            if current_expiry == end and state is not None:
                # The certificate expired without being renewed.
                self._counts[state] -= 1
                self._counts[CertificateState.MISSING] += 1
                self._names[name] = CertificateState.MISSING, end
                self._missing[name] = None
        return None

    def status(self, now: float) -> dict[str, Any]:
        """Return the certificates section of the gateway status."""
        remaining = self.seconds_left(now)
        return {
            "states": {state.value: self._counts[state] for state in CertificateState},
            "seconds_left": None if remaining is None else int(remaining),
            "missing": [
                name for name, _ in zip(self._missing, range(MAX_MISSING_LISTED), strict=False)
            ],
        }

    def families(self, now: float) -> Iterable[Family]:
        """Return the metrics."""
        remaining = self.seconds_left(now)
        yield Family(
            "smartgw_certificates",
            "Gateway certificates by state.",
            "gauge",
            {(("state", state.value),): self._counts[state] for state in CertificateState},
        )
        if remaining is not None:
            yield gauge(
                "smartgw_certificate_expiry_seconds",
                "Seconds until the next valid certificate expires. `smartgw_hostnames` counts "
                "expired ones.",
                remaining,
            )


_SEE_CERTS: Final = "To see the reason and the next attempt, run: smartgw certs"
_PAUSED: Final = "orders are paused, because the CA is not accepting them"


class CertificateStatus:
    """A read-only view of the certificates and their orders."""

    def __init__(
        self, inventory: CertificateInventory, runner: OrderRunner, cache: CertificateCache
    ) -> None:
        self._inventory = inventory
        self._runner = runner
        self._cache = cache

    def names(self) -> set[str]:
        """Return the names of all existing and planned certificates."""
        return {*self._inventory.own, *self._inventory.tenants.sites, *self._inventory.planned}

    def find(self, hostname: str) -> str | None:
        """Return the name of the certificate that lists a hostname, or None."""
        if self._inventory.site(hostname) is not None or hostname in self._inventory.planned:
            return hostname
        base = self._inventory.own.get(hostname.removeprefix(WILDCARD))
        return base.names[0] if base is not None and hostname in base.names else None

    def app_of(self, name: str) -> str | None:
        """Return the app that needs a certificate, or None."""
        site = self._inventory.site(name)
        return None if site is None else site.app_id

    def issues_since(self, name: str, since: float) -> int:
        """Return how often a certificate was issued after a Unix time within the last week."""
        return sum(issued > since for issued in self._inventory.get(name).record.issued_at)

    def faults(self) -> Iterator[Finding]:
        """Yield the findings for the certificates of the gateway's own hostnames."""
        now = time.time()
        pause = self._runner.last_pause(PLATFORM)
        global_reason = self._cache.decrypt_error or self._inventory.bucket.fault
        if not global_reason and pause.until > now:
            global_reason = (
                f"all orders are paused until {_format_time(pause.until)}: {pause.reason}"
            )
        if limited := self._inventory.limited:
            example = next(iter(limited))
            hostnames = example if len(limited) == 1 else f"{example} and {len(limited) - 1} more"
            facts = {"name": example.partition(".")[2], "hostnames": hostnames}
            yield Finding(CERTIFICATE_RATE_LIMITED, facts)
        for name in self._inventory.own:
            obstacle = self._inventory.obstacles.get(name)
            if obstacle in (Obstacle.COVERED, Obstacle.NO_CHALLENGE):
                continue
            stored = self._inventory.get(name)
            remaining = stored.record.not_after - now
            reason = global_reason or self._reason(name, stored.record)
            if obstacle is Obstacle.NOT_YET and not stored.exists and not reason:
                continue  # the first check may find that the name needs no certificate
            detail = f": {reason}" if reason else ""
            if (next_at := self._inventory.planned.get(name, 0.0)) > now:
                detail += f"; next attempt at {_format_time(next_at)}"
            facts = {"name": name, "why": detail, "next": _SEE_CERTS}
            subject = Subject("certificate", name)
            if not stored.exists or not self._cache.by_name(name):
                yield Finding(CERTIFICATE_MISSING, facts, subject)
            elif EXPIRING_DIVISOR * remaining < stored.record.not_after - stored.record.not_before:
                yield expiry_finding(name, remaining, _SEE_CERTS, why=detail)

    def coverage(self, hostname: str) -> Coverage:
        """Describe a hostname's own stored certificate, and the order that should provide one."""
        own = self._inventory.get(hostname).record
        name = hostname
        is_covered = self._inventory.obstacles.get(hostname) is Obstacle.COVERED
        if is_covered or self._inventory.site(hostname) is None:
            name = self.find(wildcard_of(hostname)) or hostname
        order = own if name == hostname else self._inventory.get(name).record
        error = self._reason(name, order)
        awaits_own_order = name != hostname and error == Obstacle.NO_CHALLENGE
        if awaits_own_order or error in (Obstacle.COVERED, Obstacle.BUSY):
            error = ""
        # Tenants and their customers read the status of a hostname.
        error, fix = redact_failure(error) if error else ("", None)
        tenants = (PLATFORM, self._inventory.tenant(self._inventory.site(name)))
        if not error and any(self._runner.last_pause(item).until > time.time() for item in tenants):
            error = _PAUSED
        # Private keys are decrypted only after one has failed, because that is slow.
        is_usable = not self._cache.decrypt_error or self._cache.by_name(hostname)
        return Coverage(
            not_before=own.not_before if is_usable else 0,
            not_after=own.not_after if is_usable else 0,
            issued_at=max(own.issued_at, default=0),
            managed=self._inventory.site(name) is not None,
            error=error,
            failing_since=order.since if order.reason else 0,
            fix=fix or "",
        )

    def describe(self, name: str) -> dict[str, Any]:
        """Return the status of a certificate, with times in Unix seconds."""
        site = self._inventory.site(name)
        record = self._inventory.get(name).record
        reason = self._reason(name, record)
        next_order_at = None if site is None else self._inventory.planned.get(name)
        tenants = (PLATFORM, self._inventory.tenant(site))
        paused_until = max(self._runner.last_pause(tenant).until for tenant in tenants)
        if next_order_at is not None and paused_until > time.time():
            next_order_at = max(next_order_at, paused_until)
            if not record.chain:
                # The pause's own reason is about another name, which may be another tenant's.
                reason = reason or _PAUSED
        return {
            "name": name,
            "hostnames": list(record.names if site is None else site.names),
            "app_id": None if site is None else site.app_id,
            "state": state_of(record, time.time()).value,
            "source": "uploaded" if record.uploaded else "ordered",
            "renew": True,
            "not_after": record.not_after or None,
            "next_order_at": next_order_at,
            "gateway": record.holder or None,
            "failures": record.failures,
            "reason": reason or None,
            "since": record.since if record.reason else None,
            "hint": hint(reason),
        }

    def _reason(self, name: str, record: CertificateRecord) -> str:
        """Return why the certificate could not be issued or renewed, or "" if nothing failed."""
        obstacle = self._inventory.obstacles.get(name, Obstacle.NOT_YET)
        return record.reason or ("" if obstacle is Obstacle.NOT_YET else obstacle.value)


def _format_time(unix: float) -> str:
    return f"{datetime.fromtimestamp(unix, UTC):%Y-%m-%d %H:%M} UTC"
