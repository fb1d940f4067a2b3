"""Reports the state of ordered certificates to the API and to operators (contract 9.9, 11.3)."""

import asyncio
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, Final

from smartgw.base.telemetry.problem import PartFault, Severity, Subject
from smartgw.features.certificates.acme.inventory import PLATFORM, CertificateInventory
from smartgw.features.certificates.acme.orders import OrderRunner
from smartgw.features.certificates.data.cache import SleepingCertificates
from smartgw.features.certificates.data.files import CERTIFICATE_EXPIRING, ends_in
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.features.certificates.hints import hint
from smartgw.features.certificates.overview import state_of
from smartgw.features.certificates.problems import CERTIFICATE_MISSING
from smartgw_certs.admission import Obstacle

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
