"""The lease that a gateway holds on an order, renewed by rewriting its record (contract 9.3)."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final, TypeVar

from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.admission import EVERY, LOST_AFTER

T = TypeVar("T")

PATIENCE: Final = LOST_AFTER / 2
"""Seconds to retry a write. The lease lasts 60 s and was last renewed up to 20 s ago."""
_AGAIN: Final = 0.5


def in_thread(work: Callable[[], T]) -> "asyncio.Future[T]":
    """Run `work` in a daemon thread, so that it does not block process exit."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[T] = loop.create_future()

    def tell(result: T | None, error: BaseException | None) -> None:
        if done.done():
            return
        if error is None:
            done.set_result(result)  # type: ignore[arg-type]
        else:
            done.set_exception(error)

    def run() -> None:
        result, fault = None, None
        try:
            result = work()
        except BaseException as error:
            fault = error
        if not loop.is_closed():
            loop.call_soon_threadsafe(tell, result, fault)

    threading.Thread(target=run, name="acme", daemon=True).start()
    return done


class NotOrdered(Exception):
    """The order would fail, according to the gateway's preflight checks."""


class HeldOrder:
    """This gateway's lease on a certificate order.

    Writes raise Conflict if another gateway has taken over, and StateUnavailable if NATS is down.

    Attributes:
        record: The last stored record, which has the revision `revision`.
        txt_name: The name of the published DNS challenge record, if any.
    """

    def __init__(self, bucket: RecordBucket, record: CertificateRecord, revision: int) -> None:
        self.record = record
        self.shown_at: str | None = None
        self.revision = revision
        self._bucket = bucket
        self._one = asyncio.Lock()

    async def write(self, record: CertificateRecord | None = None) -> None:
        """Store the order's next step, or rewrite the current record to renew the lease.

        The write is retried while NATS is unavailable, because an abandoned lease would block the
        order for a minute.
        """
        until = time.monotonic() + PATIENCE
        while True:
            try:
                # Shield the write: after a cancellation, the next write needs its revision.
                writing = asyncio.ensure_future(self._write(record))
                writing.add_done_callback(lambda done: done.cancelled() or done.exception())
                return await asyncio.shield(writing)
            except StateUnavailable:
                if time.monotonic() > until:
                    raise
            await asyncio.sleep(_AGAIN)

    async def _write(self, record: CertificateRecord | None) -> None:
        async with self._one:
            record = record or self.record
            key, value = certificate_key(record.names[0]), record.encode()
            there = self._bucket.records.get(key)
            if there is not None and there.revision > self.revision and there.value == value:
                self.revision = there.revision  # the write succeeded, but its ack was lost
            else:
                self.revision = await self._bucket.write(key, value, self.revision)
            self.record = record

    async def keep(self, every: float = EVERY) -> None:
        """Renew the lease every `interval` seconds until canceled."""
        while True:
            await asyncio.sleep(every)
            await self.write()

    async def release(self) -> None:
        """Release an unfinished order, so that another gateway can take it over immediately."""
        with contextlib.suppress(Conflict, StateUnavailable):
            free = replace(self.record, holder="", answers=(), looking=False)
            await asyncio.shield(self._write(free))
