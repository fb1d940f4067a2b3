"""Counts certificates by state. Each change updates the counts (contract 9.9, 11.3)."""

import heapq
from collections import Counter
from collections.abc import Iterable
from enum import StrEnum
from typing import Any, Final

from smartgw.base.telemetry.metrics import Family, gauge
from smartgw.features.certificates.data.records import CertificateRecord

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
            "Certificates of the gateways by state.",
            "gauge",
            {(("state", state.value),): self._counts[state] for state in CertificateState},
        )
        if left is not None:
            yield gauge(
                "smartgw_certificate_seconds_left",
                "Seconds until the first certificate expires.",
                left,
            )
