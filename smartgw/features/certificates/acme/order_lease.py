"""A gateway's lease on a certificate order, renewed by rewriting the record."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Final, NoReturn

from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.admission import LEASE_RENEW_SECONDS, LEASE_TTL_SECONDS

WRITE_RETRY_SECONDS: Final = LEASE_TTL_SECONDS / 2
"""Seconds to retry a write. The lease lasts 60 s and was last renewed up to 20 s ago."""
_RETRY_DELAY: Final = 0.5


def in_thread[T](work: Callable[[], T]) -> asyncio.Future[T]:
    """Run `work` in a daemon thread, so that it does not block process exit."""
    future = Future[T]()
    future.set_running_or_notify_cancel()  # a thread cannot be canceled

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="acme", daemon=True).start()
    return asyncio.wrap_future(future)


class PreflightFailed(Exception):
    """Raised when the preflight checks show that an order would fail."""


class OrderLease:
    """This gateway's lease on a certificate order.

    Writes raise Conflict if another gateway has taken over, and StateUnavailable if NATS is down.

    Attributes:
        record: The last stored record, which has the revision `revision`.
        txt_name: The name of the published DNS challenge record, if any.
        overridden: The error of a failed preflight check that the order went ahead without.
        lagging: The name servers that still lacked the DNS challenge record at validation.
    """

    def __init__(self, bucket: RecordBucket, record: CertificateRecord, revision: int) -> None:
        self.record = record
        self.txt_name: str | None = None
        self.overridden = ""
        self.lagging: Sequence[str] = ()
        self.revision = revision
        self._bucket = bucket
        self._sent = b""
        self._lock = asyncio.Lock()

    async def write(self, record: CertificateRecord | None = None) -> None:
        """Store the order's next step, or rewrite the current record to renew the lease.

        The write is retried while NATS is unavailable, because an abandoned lease would block the
        order for a minute.
        """
        deadline = time.monotonic() + WRITE_RETRY_SECONDS
        while True:
            try:
                # Shield the write from cancellation, because the next write needs the resulting
                # revision.
                writing = asyncio.ensure_future(self._write(record))  # noqa: TID251 - the result is read below
                writing.add_done_callback(lambda done: done.cancelled() or done.exception())
                return await asyncio.shield(writing)
            except StateUnavailable:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(_RETRY_DELAY)

    async def _write(self, record: CertificateRecord | None) -> None:
        async with self._lock:
            record = record or self.record
            key, value = certificate_key(record.names[0]), record.encode()
            stored = self._bucket.records.get(key)
            # This gateway's previous order began with the same value, so compare what we sent too.
            if stored and stored.revision > self.revision and stored.value == value == self._sent:
                self.revision = stored.revision  # the write succeeded, but its ack was lost
            else:
                self._sent = value
                self.revision = await self._bucket.write(key, value, self.revision)
            self.record = record

    async def keep_alive(self, interval: float = LEASE_RENEW_SECONDS) -> NoReturn:
        """Renew the lease every `interval` seconds until canceled."""
        while True:
            await asyncio.sleep(interval)
            await self.write()

    async def release(self) -> None:
        """Release an unfinished order, so that another gateway can take it over immediately."""
        # Wait for a write in flight, which may hold the new certificate.
        async with self._lock:
            released = replace(self.record, holder="", answers=(), preflight_requested=False)
        with contextlib.suppress(Conflict, StateUnavailable):
            await asyncio.shield(self._write(released))
