"""Asks authorities for the suggested renewal times, and stores them for all gateways (RFC 9773,
9.3).

An authority changes the time of a certificate that it is going to revoke.
"""

import asyncio
import heapq
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from smartgw.base.vault import Locked
from smartgw.features.certificates.acme.authorities import LOCAL, Authorities
from smartgw.features.certificates.acme.order_lease import in_thread
from smartgw.features.certificates.acme.propagation import Witnesses
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.account import OrderFailed
from smartgw_certs.schedule import HOUR
from smartgw_hosts.tasks import end

EVERY: Final = 6 * HOUR
_PAUSE: Final = 0.05
"""Seconds between two questions: 100,000 certificates take less than two hours."""

_log = logging.getLogger(__name__)


class RenewalWindows:
    """Create it in its loop, pass each new certificate, and `stop` it."""

    def __init__(
        self,
        bucket: RecordBucket,
        authorities: Authorities,
        witnesses: Witnesses,
        wall: Callable[[], float],
    ) -> None:
        self._bucket = bucket
        self._authorities = authorities
        self._witnesses = witnesses
        self._wall = wall
        self._due: list[tuple[float, str, str]] = []
        self._followed: dict[str, str] = {}
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start to ask."""
        self._task = asyncio.create_task(self._run(), name="renewal windows")

    async def stop(self) -> None:
        """Stop asking."""
        await end(self._task)

    def follow(self, record: CertificateRecord, *, fresh: bool) -> None:
        """Ask about a certificate: at once if it is `fresh`, otherwise within 6 hours."""
        name = record.names[0]
        if record.authority not in ("", LOCAL) and self._followed.get(name) != record.id:
            self._followed[name] = record.id
            wait = 0.0 if fresh else EVERY * self._witnesses.share(record.id)
            self._plan(name, record.id, wait)

    def _plan(self, name: str, id: str, wait: float) -> None:
        heapq.heappush(self._due, (self._wall() + wait, name, id))
        self._wake.set()

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            wait = self._due[0][0] - self._wall() if self._due else EVERY
            if wait <= 0:
                _, name, id = heapq.heappop(self._due)
                again = await self._ask(name, id)
                if again is not None:
                    self._plan(name, id, again)
                elif self._followed.get(name) == id:
                    del self._followed[name]
                await asyncio.sleep(_PAUSE)
                continue
            try:
                async with asyncio.timeout(wait):
                    await self._wake.wait()
            except TimeoutError:
                continue

    async def _ask(self, name: str, id: str) -> float | None:
        """Return the seconds until the next question, or None if the certificate was replaced."""
        key = certificate_key(name)
        entry = self._bucket.records.get(key)
        if entry is None or entry.value is None:
            return None
        try:
            record = CertificateRecord.decode(key, entry.value)
        except ValueError:
            return None  # another one is ordered in its place
        if record.id != id:
            return None
        if not self._witnesses.is_ours(key) or record.not_after < self._wall():
            return EVERY
        try:
            account = await self._authorities.account(record.authority)
            window, again = await in_thread(lambda: account.renewal_window(id))
            # A time before 1970 would make the record unreadable, and its certificate with it.
            span = (0, 0) if window is None else (max(0, window.start), max(0, window.end))
            if span != record.window and not record.holder:
                await self._bucket.write(key, replace(record, window=span).encode(), entry.revision)
        except (OrderFailed, Conflict, StateUnavailable, Locked) as error:
            _log.info("certificates: no renewal window for %s: %s", name, error)
            return HOUR
        return again
