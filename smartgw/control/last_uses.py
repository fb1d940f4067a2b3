"""Stores when things were last used, such as credentials or apps.

The times are kept in the usage bucket, so they add no generation and no history. They are spread
over a fixed number of documents, which bounds the bucket however many names come and go.
"""

import asyncio
import json
import logging
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Set
from contextlib import suppress
from heapq import nlargest
from typing import Final

from smartgw.control.api.models import parse_unix_time
from smartgw.control.services import Services
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tasks import Tasks

RESOLUTION_SECONDS: Final = 300
"""A use is stored only if it is the first, or this much later than the stored one."""
DOCUMENTS: Final = 256
UNAVAILABLE: Final = (NatsUnavailable, JetStreamError, TimeoutError)
_MAX_ENTRIES: Final = 1_500
"""The entries per document, which must fit in a NATS message."""
_MAX_PENDING: Final = 100_000
_FORGOTTEN: Final = 0
_TIMEOUT_SECONDS: Final = 2.0
_RETRY_SECONDS: Final = 1.0

_log = logging.getLogger(__name__)


class LastUses:
    """Stores and reads last uses, in Unix seconds by a short name. Call `start` and `stop`.

    Args:
        prefix: Begins the key of each document.
        existing: Returns the names to keep when a document is full.
        pause: The seconds to rest for each document written, in which further uses accumulate.

    Attributes:
        stored_since: When the bucket was created, as of the last `refresh`. Earlier uses are lost.
    """

    def __init__(
        self, context: Services, prefix: str, existing: Callable[[], Set[str]], pause: float = 0.0
    ) -> None:
        self.stored_since = time.time()
        self._context = context
        self._prefix = prefix
        self._existing = existing
        self._pause = pause
        self._documents: dict[str, dict[str, int]] = {}
        self._pending: dict[str, int] = {}
        self._has_pending = asyncio.Event()
        self._tasks = Tasks()
        self._read_slots = asyncio.Semaphore(32)

    def start(self) -> None:
        """Create the bucket and start storing uses, both in the background."""
        # A bucket that exists before other machines join is replicated along with the state.
        if self._context.store is not None:
            self._has_pending.set()
        self._tasks.when(self._has_pending, self._store, name="last uses")

    async def stop(self) -> None:
        """Store the remaining uses. Call this before the shared state stops."""
        await self._tasks.stop()
        with suppress(*UNAVAILABLE):
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                if self._pending:
                    await self._flush()

    def note(self, name: str, at: float | None = None) -> None:
        """Note a use, by default at the current time."""
        at = time.time() if at is None else at
        if at >= (self.last_used(name) or 0) + RESOLUTION_SECONDS:
            self._queue(name, int(at))

    def forget(self, name: str) -> None:
        """Remove the last use of something that no longer exists."""
        self._queue(name, _FORGOTTEN)

    def last_used(self, name: str) -> int | None:
        """Return the last use at this gateway, or at any gateway as of the last `refresh`."""
        if (pending := self._pending.get(name)) == _FORGOTTEN:
            return None
        stored = self._documents.get(self._document_key(name), {})
        return max(pending or 0, stored.get(name, 0)) or None

    async def refresh(self, names: Iterable[str]) -> bool:
        """Read the uses that all gateways have stored. Return False if that failed."""
        keys = set(map(self._document_key, names))
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                if keys and (bucket := await self._bucket().find()) is not None:
                    self.stored_since = parse_unix_time(bucket.identity)
                    await asyncio.gather(*map(self._read, keys))
        except UNAVAILABLE:
            return False
        return True

    def _queue(self, name: str, at: int) -> None:
        # A remote gateway has no store. Its sources learn about its uses from its reports.
        if self._context.store is not None and len(self._pending) < _MAX_PENDING:
            self._pending[name] = at
            self._has_pending.set()

    def _document_key(self, name: str) -> str:
        return f"{self._prefix}{zlib.crc32(name.encode()) % DOCUMENTS}"

    def _bucket(self) -> KeyValue:
        store = self._context.store
        if store is None or not store.live:
            raise NatsUnavailable("the shared state is unavailable")
        name = BucketKind.USAGE.bucket(self._context.settings.state.bucket)
        return KeyValue(store.requests, name, BucketKind.USAGE)

    async def _read(self, key: str) -> tuple[dict[str, int], int]:
        """Return a document and its revision. An unreadable document counts as empty."""
        async with self._read_slots:
            entry = await self._bucket().get(key)
        if entry is None:
            return {}, 0
        uses = {}
        with suppress(ValueError):
            fields = parse_object(entry.value or b"", 4 * _MAX_ENTRIES)
            uses = {name: at for name, at in fields.items() if type(at) is int}
        self._documents[key] = uses
        return uses, entry.revision

    async def _store(self) -> None:
        try:
            documents = await self._flush()
        except UNAVAILABLE as error:
            _log.debug("could not store the times of last use, will retry: %s", error)
            self._has_pending.set()
            await asyncio.sleep(_RETRY_SECONDS)
        else:
            await asyncio.sleep(documents * self._pause)

    async def _flush(self) -> int:
        """Store the pending uses, and return the number of their documents."""
        await self._bucket().ensure(self._context.settings.state.replicas)
        by_document: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for name, at in self._pending.items():
            by_document[self._document_key(name)][name] = at
        for key, uses in by_document.items():
            await self._merge(key, uses)
            for name, at in uses.items():
                if self._pending[name] == at:
                    del self._pending[name]
        return len(by_document)

    async def _merge(self, key: str, uses: Mapping[str, int]) -> None:
        stored, revision = await self._read(key)
        merged = stored | {name: max(at, stored.get(name, 0)) for name, at in uses.items()}
        merged = {name: at for name, at in merged.items() if uses.get(name) != _FORGOTTEN}
        if len(merged) > _MAX_ENTRIES:
            existing = self._existing() & merged.keys()
            kept = nlargest(_MAX_ENTRIES * 2 // 3, existing, key=merged.__getitem__)
            merged = {name: merged[name] for name in kept}
        if merged != stored:
            headers = jetstream.put_headers(key_revision=revision)
            await self._bucket().put(key, json.dumps(merged).encode(), headers)
            self._documents[key] = merged
