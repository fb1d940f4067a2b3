"""An order that this gateway holds. It renews the order's record to keep it (9.3)."""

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
"""Seconds for which a write is tried: the last one was up to 20 s earlier, and lasts for 60 s."""
_AGAIN: Final = 0.5


def in_thread(work: Callable[[], T]) -> "asyncio.Future[T]":
    """Call `work` in a daemon thread, so that the process can end meanwhile."""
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
    """An order would fail, according to the gateway's own checks. The message says why."""


class HeldOrder:
    """The order.

    Attributes:
        record: the last stored version, at `revision`.
        shown_at: name of the TXT record.

    Every write raises Conflict if another gateway has taken over, and StateUnavailable.
    """

    def __init__(self, bucket: RecordBucket, record: CertificateRecord, revision: int) -> None:
        self.record = record
        self.shown_at: str | None = None
        self.revision = revision
        self._bucket = bucket
        self._one = asyncio.Lock()

    async def write(self, record: CertificateRecord | None = None) -> None:
        """Write the next step, or the present one again.

        While the state is away, it tries again: given up, the order would be held for a minute.
        """
        until = time.monotonic() + PATIENCE
        while True:
            try:
                # Whoever ends this writes next, and has to know the revision that it has made.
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
                self.revision = there.revision  # a write whose answer was lost
            else:
                self.revision = await self._bucket.write(key, value, self.revision)
            self.record = record

    async def keep(self, every: float = EVERY) -> None:
        """Store the record again every `every` seconds, to keep the order."""
        while True:
            await asyncio.sleep(every)
            await self.write()

    async def release(self) -> None:
        """Give up an unfinished order, so that another gateway can take it at once."""
        with contextlib.suppress(Conflict, StateUnavailable):
            free = replace(self.record, holder="", answers=(), looking=False)
            await asyncio.shield(self._write(free))
