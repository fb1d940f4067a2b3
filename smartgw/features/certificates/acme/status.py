"""Reports certificate states, counts and suggested fixes to operators."""

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from enum import StrEnum
from typing import Any

from smartgw.base.hostnames import WILDCARD, wildcard_of
from smartgw.features.certificates.acme.accounts import LOCAL
from smartgw.features.certificates.acme.inventory import PLATFORM, CertificateInventory
from smartgw.features.certificates.acme.orders import OrderRunner, Pause
from smartgw.features.certificates.advice import PAUSED, advise
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.data.cache import CertificateCache
from smartgw.features.certificates.data.records import CertificateRecord, hostname_from_key
from smartgw.features.certificates.data.validity import certificate_finding
from smartgw.telemetry.metrics import Family, gauge
from smartgw.telemetry.problem import Finding
from smartgw_certs.admission import Obstacle
from smartgw_certs.selection import Certificate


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
    if not record.chain or not record.not_before <= now < record.not_after:
        return CertificateState.MISSING
    return CertificateState.FAILING if record.reason else CertificateState.VALID


class CertificateOverview:
    """Counts certificates by state and tracks the earliest expiry."""

    def __init__(self) -> None:
        self._states: dict[str, CertificateState] = {}
        self._counts = Counter[CertificateState]()
        self._expiries: dict[str, int] = {}
        self._earliest: float | None = math.inf
        """The lowest of `_expiries`, or None if that entry has been removed since."""

    def update(self, name: str, record: CertificateRecord | None, now: float) -> None:
        """Record a name's current state, or remove the name if `record` is None."""
        self._set_state(name, None if record is None else state_of(record, now))
        if record is not None and record.chain and record.not_after > now:
            self._expiries[name] = record.not_after
            if self._earliest is not None:
                self._earliest = min(self._earliest, record.not_after)

    def _set_state(self, name: str, state: CertificateState | None) -> None:
        if self._expiries.pop(name, None) == self._earliest:
            self._earliest = None
        if name in self._states:
            self._counts[self._states.pop(name)] -= 1
        if state is not None:
            self._states[name] = state
            self._counts[state] += 1

    def is_valid(self, name: str) -> bool:
        """Return whether a needed certificate is valid, and no order is running or has failed."""
        return self._states.get(name) is CertificateState.VALID

    def seconds_left(self, now: float) -> float | None:
        """Return the seconds until the earliest expiry, or None if no certificate is valid."""
        if self._earliest is None or self._earliest <= now:
            for name in [name for name, end in self._expiries.items() if end <= now]:
                self._set_state(name, CertificateState.MISSING)
            self._earliest = min(self._expiries.values(), default=math.inf)
        return self._earliest - now if self._expiries else None

    def status(self, now: float) -> dict[str, Any]:
        """Return the certificates section of the gateway status."""
        remaining = self.seconds_left(now)
        return {
            "states": {state.value: self._counts[state] for state in CertificateState},
            "seconds_left": None if remaining is None else int(remaining),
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

    def names_of(self, app_ids: Iterable[str]) -> set[str]:
        """Return the names of the certificates that these apps need."""
        return {name for app_id in app_ids for name in self._inventory.tenants.names_of(app_id)}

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

    def is_needed(self, name: str) -> bool:
        """Return whether the gateways renew a certificate. They keep others until they expire."""
        return self._inventory.site(name) is not None

    def is_built_in(self, key: str) -> bool:
        """Return whether the built-in CA issued the certificate with this record key."""
        return self._inventory.get(hostname_from_key(key)).record.ca == LOCAL

    def stored(self, name: str) -> Certificate | None:
        """Return the certificate that is stored under a name, even if another one is served."""
        return next(iter(self._cache.by_name(name)), None)

    def is_uploaded(self, name: str) -> bool:
        """Return whether the certificate that is stored under a name was uploaded."""
        return self._inventory.get(name).record.uploaded

    def issues_since(self, name: str, since: float) -> int:
        """Return how often a certificate was issued after a Unix time within the last week."""
        return sum(issued > since for issued in self._inventory.get(name).record.issued_at)

    def faults(self) -> Iterator[Finding]:
        """Yield the findings for the certificates of the gateway's own hostnames."""
        now = time.time()
        for name in self._inventory.own:
            obstacle = self._inventory.obstacles.get(name)
            if obstacle in (Obstacle.COVERED, Obstacle.NO_CHALLENGE):
                continue
            coverage = self.coverage(name)
            if coverage.not_after and not coverage.key_error and not self._cache.by_name(name):
                coverage = replace(coverage, not_before=0, not_after=0)  # the chain is damaged
            # The first check may find that the name needs no certificate.
            is_unchecked = obstacle is Obstacle.NOT_YET and not self._inventory.get(name).exists
            if not coverage.is_current(now) and (coverage.error or not is_unchecked):
                detail, fix = coverage.advice(now, for_operator=True)
                yield certificate_finding(
                    name,
                    coverage,
                    now,
                    fix=fix,
                    detail=detail,
                    awaits_first_order=not coverage.not_after,
                )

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
        pause = self._pause(name)
        if not error and pause.until > time.time():
            error = f"{PAUSED}: {pause.reason}"
        return Coverage(
            not_before=own.not_before,
            not_after=own.not_after,
            key_error=self._cache.key_error(own if own.chain else order),
            issued_at=max(own.issued_at, default=0),
            managed=self._inventory.site(name) is not None,
            order_name=name,
            error=error or self._inventory.bucket.fault,
            failing_since=order.since if order.reason else 0,
            next_attempt=max(self._inventory.planned.get(name, 0.0), pause.until),
        )

    def _pause(self, name: str) -> Pause:
        """Return the last pause in ordering that applies to a certificate."""
        tenants = (PLATFORM, self._inventory.tenant(self._inventory.site(name)))
        return max(map(self._runner.last_pause, tenants), key=lambda pause: pause.until)

    def describe(self, name: str) -> dict[str, Any]:
        """Return the status of a certificate, with times in Unix seconds."""
        site = self._inventory.site(name)
        record = self._inventory.get(name).record
        reason = self._reason(name, record)
        next_order_at = None if site is None else self._inventory.planned.get(name)
        paused_until = self._pause(name).until
        if next_order_at is not None and paused_until > time.time():
            next_order_at = max(next_order_at, paused_until)
            if not record.chain:
                # The pause's own reason is about another name, which may be another tenant's.
                reason = reason or PAUSED
        state = state_of(record, time.time())
        if state is CertificateState.VALID and reason == Obstacle.NO_CHALLENGE:
            state = CertificateState.FAILING  # the renewal is due, but cannot even start
        return {
            "name": name,
            "hostnames": list(record.names if site is None else site.names),
            "app_id": None if site is None else site.app_id,
            "state": state.value,
            "source": "uploaded" if record.uploaded else "ordered",
            "renew": True,
            "not_after": record.not_after or None,
            "next_order_at": next_order_at,
            "gateway": record.holder or None,
            "failures": record.failures,
            "reason": reason or None,
            "since": record.since if record.reason else None,
            "hint": advise(reason).fix,
        }

    def _reason(self, name: str, record: CertificateRecord) -> str:
        """Return why the certificate could not be issued or renewed, or "" if nothing failed."""
        obstacle = self._inventory.obstacles.get(name, Obstacle.NOT_YET)
        return record.reason or ("" if obstacle is Obstacle.NOT_YET else obstacle.value)
