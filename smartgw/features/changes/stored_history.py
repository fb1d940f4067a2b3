"""Stores the history of changes in NATS, so that it reads the same on every gateway.

Each change is one short-lived key of the usage bucket, which the gateway that made it writes. The
history therefore uses up no generations, and restoring a backup does not rewind it.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from functools import partial
from typing import Final

from pydantic import ValidationError

from smartgw.control.health.changes import ReportedChange
from smartgw.features.changes.earlier_history import earlier_changes
from smartgw.features.changes.history import LOAD_BATCH_SIZE, MAX_CHANGES, ChangeLog
from smartgw.settings.sections.state import StateConfig
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.interface import StateUnavailable
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw.state.store import JetStreamStore
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

_PREFIX: Final = f"{BucketKind.USAGE.transient}.change."
_REMOVAL: Final = jetstream.put_headers(jetstream.DELETION, jetstream.ROLLUP, {"Nats-TTL": "1s"})
_UNAVAILABLE: Final = (NatsUnavailable, JetStreamError, StateUnavailable)
_WRITES_PER_TRIM: Final = 100
_LOAD_TIMEOUT: Final = 3.0
"""How long after the start of a read requests wait for it."""
_REFRESH_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 1.0
_FLUSH_TIMEOUT: Final = 2.0
_log = logging.getLogger(__name__)


def change_key(change: ReportedChange) -> str:
    """Return the key of a change in the usage bucket."""
    return _PREFIX + change.id


class StoredHistory:
    """Keeps `log` and the bucket in step. Without a `store`, the history is only in memory.

    Attributes:
        is_complete: Whether `log` has the changes from before this gateway started.
    """

    def __init__(self, log: ChangeLog, store: JetStreamStore | None, config: StateConfig) -> None:
        self.log = log
        self.is_complete = False
        self._store = store
        self._config = config
        self._started = time.time()
        self._unsaved: deque[ReportedChange] = deque(maxlen=MAX_CHANGES)
        self._writes = 0
        self._is_trim_due = False
        self._fetched: set[str] = set()
        self._read_lock = asyncio.Lock()
        self._read_at = float("-inf")
        self._reader: asyncio.Task[None] | None = None
        self._writer: asyncio.Task[None] | None = None
        self._tasks = Tasks()
        self._warn = RateLimitedLogger(60.0, _log)

    def save(self, change: ReportedChange) -> None:
        """Store a change of this gateway in the background."""
        if self._store is not None:
            self._unsaved.append(change)
            if not self._tasks.running("history writer"):
                write = partial(self._write, self._store)
                self._writer = self._tasks.supervise(write, name="history writer")

    async def load(self) -> None:
        """Read the changes that this gateway has not been told about, if NATS is available."""
        store, now = self._store, time.monotonic()
        if store is None or store.age != 0:
            return
        if not self._tasks.running("history reader") and now > self._read_at + _REFRESH_SECONDS:
            self._read_at = now
            self._reader = self._tasks.once(self._read(store), name="history reader")
        # All requests share the deadline, so that a slow read does not delay each poll.
        remaining = self._read_at + _LOAD_TIMEOUT - now
        if self._reader is not None and remaining > 0:
            await asyncio.wait((self._reader,), timeout=remaining)

    async def stop(self) -> None:
        """Store the last changes, and stop."""
        if self._writer is not None and self._store is not None and self._store.live:
            await asyncio.wait((self._writer,), timeout=_FLUSH_TIMEOUT)
        await self._tasks.stop()

    def _bucket(self, store: JetStreamStore) -> KeyValue:
        name = BucketKind.USAGE.bucket(self._config.bucket)
        return KeyValue(store.requests, name, BucketKind.USAGE)

    async def _write(self, store: JetStreamStore) -> None:
        bucket, exists = self._bucket(store), self._writes > 0
        while self._unsaved:
            if not store.live:
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            change = self._unsaved[0]
            try:
                if not exists:
                    await bucket.ensure(self._config.replicas)
                await bucket.put(change_key(change), change.encode(), jetstream.put_headers())
            except _UNAVAILABLE as error:
                self._warn(logging.WARNING, "write", f"cannot store the change history: {error}")
                exists = False
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            exists = True
            if self._unsaved[0] is change:  # otherwise, the full queue has dropped it
                self._unsaved.popleft()
            if self._writes % _WRITES_PER_TRIM == 0:
                self._is_trim_due = True
                if not self._tasks.running("history trim"):
                    self._tasks.once(self._trim(bucket), name="history trim")
            self._writes += 1

    async def _trim(self, bucket: KeyValue) -> None:
        """Delete the changes that the log has evicted, so that loading it stays cheap."""
        while self._is_trim_due:  # a pass misses the changes that are written meanwhile
            self._is_trim_due = False
            with contextlib.suppress(*_UNAVAILABLE):  # the next trim catches up
                evicted = [key for key in await self._fetch(bucket) if not self._has(key)]
                for key in evicted:
                    await bucket.put(key, b"", _REMOVAL)

    async def _read(self, store: JetStreamStore) -> None:
        with contextlib.suppress(*_UNAVAILABLE):  # the next request tries again
            await self._fetch(self._bucket(store))
            if not self.is_complete:
                earlier = await earlier_changes(store, self.log, self._started)
                known = self.log.generations()
                for change in earlier:
                    if change.generation not in known:
                        self.log.append(change, len(change.encode()))
                self.is_complete = True

    async def _fetch(self, bucket: KeyValue) -> list[str]:
        """Add the bucket's unknown changes to the log, and return the keys that it has seen."""
        async with self._read_lock:
            keys = await bucket.keys(f"{_PREFIX}*") or []
            self._fetched &= {*keys}
            self._fetched.update(filter(self._has, keys))
            unknown = sorted({*keys} - self._fetched)
            for start in range(0, len(unknown), LOAD_BATCH_SIZE):
                batch = unknown[start : start + LOAD_BATCH_SIZE]
                for entry in filter(None, await asyncio.gather(*map(bucket.get, batch))):
                    self._fetched.add(entry.key)
                    value = entry.value or b""
                    with contextlib.suppress(ValidationError):
                        self.log.append(ReportedChange.model_validate_json(value), len(value))
            return [*self._fetched]

    def _has(self, key: str) -> bool:
        return self.log.has(key.removeprefix(_PREFIX))
