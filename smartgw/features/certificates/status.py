"""Reports certificate states, counts and suggested fixes to operators (contract 9.9, 11.3)."""

import asyncio
import heapq
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final

from smartgw.base.telemetry.metrics import Family, gauge
from smartgw.base.telemetry.problem import PartFault, Severity, Subject
from smartgw.features.certificates.acme.inventory import PLATFORM, CertificateInventory
from smartgw.features.certificates.acme.orders import OrderRunner
from smartgw.features.certificates.data.cache import SleepingCertificates
from smartgw.features.certificates.data.files import CERTIFICATE_EXPIRING, ends_in
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.features.certificates.problems import CERTIFICATE_MISSING
from smartgw.features.domains.proofs import ProofFault
from smartgw_certs.admission import Obstacle

HINTS: Final = MappingProxyType(
    {
        Obstacle.OFF.value: "set certs.domains = true",
        Obstacle.NO_WAY.value: "serve a zone with _acme-challenge of this domain",
        Obstacle.CAA.value: "allow the authority in the domain's CAA records; correct or "
        "remove an accounturi or validationmethods there",
        ProofFault.HTTP_UNREACHABLE.value: "let port 80 of this address reach a gateway, or remove "
        "the address from the DNS; if only the gateways cannot reach it, run `smartgw certs renew`",
        ProofFault.HTTP_ANSWER.value: "another server answers there: remove its address",
        ProofFault.ADDRESS_REFUSED.value: "the domain leads into a private network: mend its DNS",
        ProofFault.NO_ANSWER.value: "the domain's DNS does not answer: mend it",
        ProofFault.NOT_EVERYWHERE.value: "have all name servers of the zone follow its primary",
        "dns_update": "let the key of certs.dns_updates change TXT records at this server",
        "connection": "let port 80 of the domain reach a gateway",
        "unauthorized": "another server answers there: remove its address",
        "dns": "mend the domain's DNS",
    }
)


def hint(reason: str) -> str | None:
    """Return the remedy, or None if waiting is enough or only the authority's message helps."""
    return HINTS.get(reason.partition(":")[0])


SHOWN: Final = 3
"""Names without a certificate that status shows."""
_MOST_STALE: Final = 1_000


class CertificateState(StrEnum):
    """The state of one name."""

    VALID = "valid"
    FAILING = "failing"
    ORDERING = "ordering"
    MISSING = "missing"


def state_of(record: CertificateRecord, now: float) -> CertificateState:
    """Return the state of a name. `failing`: the certificate is valid, but its renewal failed."""
    if record.holder:
        return CertificateState.ORDERING
    if not record.chain or record.not_after <= now:
        return CertificateState.MISSING
    return CertificateState.FAILING if record.reason else CertificateState.VALID


class Overview:
    """The counts. Pass each change of a name to `note`."""

    def __init__(self) -> None:
        self._names: dict[str, tuple[CertificateState, int]] = {}
        self._counts = Counter[CertificateState]()
        self._missing: dict[str, None] = {}
        self._ends: list[tuple[int, str]] = []

    def note(self, name: str, record: CertificateRecord | None, now: float) -> None:
        """Record the present state of a name. `record` None: it needs no certificate any more."""
        before = self._names.pop(name, None)
        self._missing.pop(name, None)
        if before is not None:
            self._counts[before[0]] -= 1
        if record is None:
            return
        state = state_of(record, now)
        self._names[name] = state, record.not_after
        self._counts[state] += 1
        if not record.chain or record.not_after <= now:
            self._missing[name] = None
        elif before is None or before[1] != record.not_after:
            heapq.heappush(self._ends, (record.not_after, name))
            if len(self._ends) > 2 * len(self._names) + _MOST_STALE:
                self._ends = [(end, name) for name, (_, end) in self._names.items() if end > now]
                heapq.heapify(self._ends)

    def seconds_left(self, now: float) -> float | None:
        """Return the seconds until the first certificate expires, or None without any."""
        while self._ends:
            end, name = self._ends[0]
            state, known = self._names.get(name, (None, 0))
            if known == end and end > now:
                return end - now
            heapq.heappop(self._ends)
            if known == end and state is not None:
                # It has ended with nobody there to renew it.
                self._counts[state] -= 1
                self._counts[CertificateState.MISSING] += 1
                self._names[name] = CertificateState.MISSING, end
                self._missing[name] = None
        return None

    def status(self, now: float) -> dict[str, Any]:
        """Return the section of the status."""
        left = self.seconds_left(now)
        return {
            "states": {state.value: self._counts[state] for state in CertificateState},
            "seconds_left": None if left is None else int(left),
            "missing": [name for name, _ in zip(self._missing, range(SHOWN), strict=False)],
        }

    def families(self, now: float) -> Iterable[Family]:
        """Return the metrics."""
        left = self.seconds_left(now)
        yield Family(
            "smartgw_certificates",
            "Gateway certificates by state.",
            "gauge",
            {(("state", state.value),): self._counts[state] for state in CertificateState},
        )
        if left is not None:
            yield gauge(
                "smartgw_certificate_expiry_seconds",
                "Seconds until the earliest certificate expiration.",
                left,
            )


_BATCH: Final = 50
_EXPIRING_DIVISOR: Final = 6
"""A certificate is reported as expiring in the last sixth of its lifetime."""


class CertificateStatus:
    """A read-only view of the certificates and their orders."""

    def __init__(
        self, inventory: CertificateInventory, runner: OrderRunner, cache: SleepingCertificates
    ) -> None:
        self._inventory = inventory
        self._runner = runner
        self._cache = cache

    async def listed(self) -> list[dict[str, Any]]:
        """Return all existing and planned certificates, sorted by name."""
        names = {*self._inventory.own, *self._inventory.tenants.sites, *self._inventory.planned}
        entries = []
        for number, name in enumerate(sorted(names)):
            entries.append(self._describe(name))
            if number % _BATCH == 0:
                await asyncio.sleep(0)
        return entries

    def faults(self) -> Iterator[PartFault]:
        """Yield the problems with the certificates of the gateways' own names."""
        now = time.time()
        pause = self._runner.pause_of(PLATFORM)
        general = self._cache.locked or self._inventory.bucket.fault
        if not general and pause.until > now:
            general = f"all orders wait until {_format_time(pause.until)}: {pause.reason}"
        for name in self._inventory.own:
            if self._inventory.obstacles.get(name) is Obstacle.COVERED:
                continue
            stored = self._inventory.get(name)
            left = stored.record.not_after - now
            reason = general or self._reason(name, stored.record)
            why = f": {reason}" if reason else ""
            if (next_at := self._inventory.planned.get(name, 0.0)) > now:
                why += f"; next attempt at {_format_time(next_at)}"
            facts = {"name": name, "why": why}
            subject = Subject("certificate", name)
            if not stored.exists or not self._cache.of(name):
                yield PartFault(CERTIFICATE_MISSING, facts, subject)
            elif _EXPIRING_DIVISOR * left < stored.record.not_after - stored.record.not_before:
                facts |= {
                    "ends": ends_in(left),
                    "effect": "Nothing fails yet." if left > 0 else "Browsers refuse to connect.",
                    "next": "See the reason and the next attempt: smartgw certs",
                }
                severity = Severity.CRITICAL if left <= 0 else None
                yield PartFault(CERTIFICATE_EXPIRING, facts, subject, severity)

    def _describe(self, name: str) -> dict[str, Any]:
        site = self._inventory.site(name)
        record = self._inventory.get(name).record
        reason = self._reason(name, record)
        return {
            "name": name,
            "names": list(record.names if site is None else site.names),
            "app_id": None if site is None else site.app_id,
            "state": state_of(record, time.time()).value,
            "by_operator": record.by_operator,
            "not_after": record.not_after or None,
            "next_at": None if site is None else self._inventory.planned.get(name),
            "gateway": record.holder or None,
            "failures": record.failures,
            "reason": reason or None,
            "since": record.since if record.reason else None,
            "hint": hint(reason),
        }

    def _reason(self, name: str, record: CertificateRecord) -> str:
        """Return why there is no newer certificate, or ""."""
        obstacle = self._inventory.obstacles.get(name, Obstacle.NOT_YET)
        return record.reason or ("" if obstacle is Obstacle.NOT_YET else obstacle.value)


def _format_time(unix: float) -> str:
    return f"{datetime.fromtimestamp(unix, UTC):%Y-%m-%d %H:%M} UTC"
