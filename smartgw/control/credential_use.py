"""Tracks when each credential was last used.

The times are kept in the usage bucket, so they add no generation and no history. They are spread
over a fixed number of documents, which bounds the bucket however many credentials come and go.
"""

import asyncio
import json
import logging
import time
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from heapq import nlargest
from typing import Any, Final

from smartgw.control.api.responses import rfc3339
from smartgw.control.services import Services
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.credentials import credentials_in
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tasks import Tasks

RESOLUTION_SECONDS: Final = 300
"""A use is stored only if it is the first, or this much later than the stored one."""
_DOCUMENTS: Final = 256
_MAX_ENTRIES: Final = 1_500
"""The entries per document, which must fit in a NATS message."""
_MAX_PENDING: Final = 100_000
_CLAIM_SECONDS: Final = 300
"""How long a claim lasts. It covers a code's lifetime and the skew between clocks."""
_MAX_CLAIMS: Final = 20_000
_TIMEOUT_SECONDS: Final = 2.0
_RETRY_SECONDS: Final = 1.0
_UNAVAILABLE: Final = (NatsUnavailable, JetStreamError, TimeoutError)

_log = logging.getLogger(__name__)


class CredentialUse:
    """Stores and reads last uses, in Unix seconds by credential ID. Call `start` and `stop`."""

    def __init__(self, context: Services) -> None:
        self._context = context
        self._documents: dict[str, dict[str, int]] = {}
        self._pending: dict[str, int] = {}
        self._claimed: dict[str, None] = {}
        self._has_pending = asyncio.Event()
        self._tasks = Tasks()
        self._read_slots = asyncio.Semaphore(32)

    def start(self) -> None:
        """Create the bucket and start storing uses, both in the background."""
        # A bucket that exists before other machines join is replicated along with the state.
        if self._context.store is not None:
            self._has_pending.set()
        self._tasks.when(self._has_pending, self._store, name="credential use")

    async def stop(self) -> None:
        """Store the remaining uses. Call this before the shared state stops."""
        await self._tasks.stop()
        with suppress(*_UNAVAILABLE):
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                if self._pending:
                    await self._flush()

    def note(self, credential_id: str, at: float | None = None) -> None:
        """Note a use, by default at the current time."""
        at = time.time() if at is None else at
        is_due = at >= (self.last_used(credential_id) or 0) + RESOLUTION_SECONDS
        # The sources of a remote gateway learn about its uses from its usage reports.
        if is_due and self._context.store is not None and len(self._pending) < _MAX_PENDING:
            self._pending[credential_id] = int(at)
            self._has_pending.set()

    async def claim(self, code_id: str) -> bool:
        """Use up a short-lived, single-use code. Return False if it has been used before.

        While NATS is unavailable, only this gateway's own uses count.
        """
        if code_id in self._claimed:
            return False
        if len(self._claimed) >= _MAX_CLAIMS:
            del self._claimed[next(iter(self._claimed))]
        self._claimed[code_id] = None
        key = f"{BucketKind.USAGE.transient}.{code_id}"
        headers = jetstream.put_headers({"Nats-TTL": f"{_CLAIM_SECONDS}s"}, key_revision=0)
        try:
            return (
                await self._bucket().put(key, b"", headers, tolerate=jetstream.WRONG_SEQUENCE) > 0
            )
        except _UNAVAILABLE:
            return True

    def last_used(self, credential_id: str) -> int | None:
        """Return the last use at this gateway, or at any gateway as of the last `refresh`."""
        stored = self._documents.get(_document_key(credential_id), {})
        return max(self._pending.get(credential_id, 0), stored.get(credential_id, 0)) or None

    def shown(self, credential_id: str) -> str | None:
        """Return `last_used` as the API shows it."""
        at = self.last_used(credential_id)
        return None if at is None else rfc3339(at)

    async def refresh(self, credential_ids: Iterable[str]) -> bool:
        """Read the uses that all gateways have stored. Return False if that failed."""
        keys = set(map(_document_key, credential_ids))
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                if keys and await self._bucket().find() is not None:
                    await asyncio.gather(*map(self._read, keys))
        except _UNAVAILABLE:
            return False
        return True

    async def update_rows(self, rows: Collection[dict[str, Any]]) -> None:
        """Bring `last_used` up to date in the JSON of credentials, each of which has an `id`."""
        await self.refresh(row["id"] for row in rows)
        for row in rows:
            row["last_used"] = self.shown(row["id"])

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
            await self._flush()
        except _UNAVAILABLE as error:
            _log.debug("could not store the last use of credentials, will retry: %s", error)
            self._has_pending.set()
            await asyncio.sleep(_RETRY_SECONDS)

    async def _flush(self) -> None:
        await self._bucket().ensure(self._context.settings.state.replicas)
        by_document: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for credential_id, at in self._pending.items():
            by_document[_document_key(credential_id)][credential_id] = at
        for key, uses in by_document.items():
            await self._merge(key, uses)
            for credential_id in uses:
                del self._pending[credential_id]

    async def _merge(self, key: str, uses: Mapping[str, int]) -> None:
        stored, revision = await self._read(key)
        merged = stored | {name: max(at, stored.get(name, 0)) for name, at in uses.items()}
        if len(merged) > _MAX_ENTRIES:
            live = {credential.id for credential in credentials_in(self._context.state).values()}
            kept = nlargest(_MAX_ENTRIES * 2 // 3, live & merged.keys(), key=merged.__getitem__)
            merged = {name: merged[name] for name in kept}
        headers = jetstream.put_headers(key_revision=revision)
        await self._bucket().put(key, json.dumps(merged).encode(), headers)
        self._documents[key] = merged


def _document_key(credential_id: str) -> str:
    return f"used.{zlib.crc32(credential_id.encode()) % _DOCUMENTS}"
