"""Writes zone changes to the state store atomically.

New parts are written first, then the head, which applies the change everywhere. Unused parts are
deleted last. If two changes to a zone race, the second is rejected.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Collection, Iterable
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.features.dns.catalog import Version, Zones
from smartgw.features.dns.records import (
    BY_ZONE,
    PARTS,
    ZoneHead,
    ZonePart,
    head_key,
    part_key,
)
from smartgw.state.config_state import Skipped, Stored
from smartgw.state.interface import (
    BY_GATEWAY,
    ChangeRefused,
    Conflict,
    Intent,
    StateStore,
    StateUnavailable,
)
from smartgw.state.jetstream import MAX_MESSAGE_BYTES
from smartgw.state.kinds import encode
from smartgw.state.parts import (
    ID_BYTES,
    ORPHAN_AGE_SECONDS,
    part_name,
    split_content,
)
from smartgw_dns.zones.edits import EditRefused, ZoneRule
from smartgw_dns.zones.zone import Zone
from smartgw_dns.zones.zone_storage import Packed, pack, repack
from smartgw_hosts.backoff import Backoff
from smartgw_hosts.tasks import Tasks

MAX_CONCURRENT_WRITES: Final = 16
"""The maximum number of parts written concurrently."""
APPLY_TIMEOUT: Final = 5.0
"""Seconds to wait for a stored change to be applied locally."""
MAX_INLINE_RECORDS: Final = 5_000
"""Zones with more records are packed in a thread."""
_RETRY_SECONDS: Final = 1.0
_MAX_RETRY_SECONDS: Final = 60.0
_MAX_PENDING_CLEANUPS: Final = 1_000
"""The maximum number of cleanup tasks that wait while the state store is unavailable."""

_log = logging.getLogger(__name__)


class ZoneStore:
    """Writes zones to the state store and waits until they are applied locally."""

    def __init__(
        self,
        state_store: StateStore,
        zones: Zones,
        executor: BackgroundExecutor,
    ) -> None:
        self.zones = zones
        self.state_store = state_store
        self._executor = executor
        self._tasks = Tasks()

    async def put(
        self,
        before: Version | None,
        zone: Zone,
        touched: Collection[bytes] | None = None,
        *,
        over: Stored | Skipped | None = None,
        intent: Intent,
    ) -> Stored:
        """Replace the version `before` of a zone, and return the new head.

        Args:
            before: The expected current version, or None if the zone must not exist.
            touched: The keys of the changed names, including the apex, or None for all names.
            over: The stored head, if it failed to apply and so differs from the head of `before`.
                In that case the entire zone is written.

        Raises:
            Conflict: The zone has changed.
            StateUnavailable: The change may not have been stored.
            EditRefused: The zone is larger than about 80 MB.
        """
        stored_head = over or (None if before is None else before.head)
        old = _head(stored_head)
        if over is not None or (old is not None and not self._is_intact(old)):
            touched = None
        packed = await self._pack(before, zone, touched)
        same_layout = packed.count and old is not None and len(old.shards) == packed.count
        names = dict(enumerate(old.shards)) if same_layout and old is not None else {}
        parts: list[ZonePart] = []
        for number, content in packed.shards.items():
            names[number] = tuple(
                part_name(secrets.token_bytes(ID_BYTES)) for _ in split_content(content)
            )
            pieces = zip(names[number], split_content(content), strict=True)
            parts += [ZonePart(zone.origin, name, piece) for name, piece in pieces]
        head = ZoneHead(
            zone.origin,
            zone.serial,
            zone.records,
            packed.size,
            content=packed.lead,
            shards=tuple(names[number] for number in range(packed.count)),
        )
        if len(encode(head)) > MAX_MESSAGE_BYTES:
            raise EditRefused(ZoneRule.ZONE_TOO_LARGE, zone.origin)
        written = await self._write(zone.origin, parts, intent)
        try:
            stored = await self.state_store.write(
                head, 0 if stored_head is None else stored_head.revision, intent=intent
            )
        except (ChangeRefused, Conflict, StateUnavailable) as error:
            # Keep the parts if the head may have been stored (or if this task is canceled).
            if not (isinstance(error, StateUnavailable) and error.sent):
                self._delete_soon(zone.origin, written)
            raise
        if old is not None:
            self._delete_soon(zone.origin, old.parts - head.parts)
        if touched is None:
            self._delete_soon(zone.origin, self._orphaned_parts(zone.origin))
        await self._wait_applied(zone.origin, stored.revision)
        return stored

    def head(self, origin: bytes) -> ZoneHead | None:
        """Return a zone's stored head, whether or not it has been applied."""
        return _head(self.state_store.state.stored(head_key(origin)))

    async def delete(self, origin: bytes, stored_head: Stored | Skipped, *, intent: Intent) -> None:
        """Delete the zone with the given stored head. Raises Conflict or StateUnavailable."""
        await self.state_store.delete(head_key(origin), stored_head.revision, intent=intent)
        if (head := _head(stored_head)) is not None:
            self._delete_soon(origin, head.parts)
        self._delete_soon(origin, self._orphaned_parts(origin))
        await self._wait_applied(origin, stored_head.revision)

    async def stop(self) -> None:
        """Stop background cleanup. A later full write of a zone deletes its leftover parts."""
        await self._tasks.stop()

    # ---- steps ----

    async def _pack(
        self, before: Version | None, zone: Zone, touched: Collection[bytes] | None
    ) -> Packed:
        if before is None or touched is None or not before.contents:
            if zone.records > MAX_INLINE_RECORDS:
                return await self._executor.run(pack, zone)
            return pack(zone)
        head, contents = before.record, before.contents
        previous = Packed(head.content, count=len(contents), size=head.size)
        return repack(previous, lambda number: b"".join(contents[number]), zone, touched)

    async def _write(self, origin: bytes, parts: Iterable[ZonePart], intent: Intent) -> list[str]:
        """Store parts, a few at a time. Return their names."""
        written: list[str] = []
        semaphore = asyncio.Semaphore(MAX_CONCURRENT_WRITES)
        errors: list[Exception] = []

        async def write(part: ZonePart) -> None:
            async with semaphore:
                if errors:
                    return
                written.append(part.name)
                try:
                    await self.state_store.write(part, 0, intent=intent)
                except (Conflict, StateUnavailable) as error:
                    errors.append(error)

        await asyncio.gather(*map(write, parts))
        if errors:
            self._delete_soon(origin, written)
            error = errors[0]
            # A part may have been stored anyway, but it has no effect without a head.
            raise StateUnavailable(error.reason) if isinstance(error, StateUnavailable) else error
        return written

    def _is_intact(self, head: ZoneHead) -> bool:
        """Return whether all of a zone's parts are still valid and can be reused."""
        stored, prefix = self.state_store.state.stored, part_key(head.origin, "")
        return all(stored(prefix + name) is not None for name in head.parts)

    def _orphaned_parts(self, origin: bytes) -> list[str]:
        """Return the names of old parts that no version of a zone uses."""
        state, prefix = self.state_store.state, part_key(origin, "")
        head = _head(state.records.get(head_key(origin)))
        needed = frozenset[str]() if head is None else head.parts
        return [
            key.removeprefix(prefix)
            for key in (*state.find_keys(PARTS, BY_ZONE, prefix), *state.unreadable)
            if key.startswith(prefix)
            and key.removeprefix(prefix) not in needed
            and (stored := state.records.get(key)) is not None
            and (isinstance(stored, Stored) or not stored.newer)
            and time.time() - stored.time > ORPHAN_AGE_SECONDS
        ]

    def _delete_soon(self, origin: bytes, names: Iterable[str]) -> None:
        self._tasks.once(self._delete(origin, set(names)), name="zone cleanup")

    async def _delete(self, origin: bytes, names: set[str]) -> None:
        """Delete parts, retrying while the state store is unavailable."""
        backoff = Backoff(_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        while names:
            name = names.pop()
            try:
                await self._delete_unused(origin, name)
            except StateUnavailable as error:
                if not backoff.retries:
                    _log.info("zones: cannot delete an unused part yet: %s", error)
                if self._tasks.running("zone cleanup") > _MAX_PENDING_CLEANUPS:
                    return
                names.add(name)
                await asyncio.sleep(backoff.next_delay())

    async def _delete_unused(self, origin: bytes, name: str) -> None:
        """Delete a part, unless a restored backup needs it again. Raises StateUnavailable."""
        await self.state_store.sync()
        if (head := self.head(origin)) is None or name not in head.parts:
            with contextlib.suppress(Conflict):  # written by a newer gateway version
                await self.state_store.delete(part_key(origin, name), intent=BY_GATEWAY)

    async def _wait_applied(self, origin: bytes, revision: int) -> None:
        try:
            async with asyncio.timeout(APPLY_TIMEOUT):
                await self.zones.wait_for_revision(origin, revision)
        except TimeoutError:
            # The change is stored and will be applied eventually.
            _log.warning(
                "zones: a stored change has not been applied on this gateway after %g s",
                APPLY_TIMEOUT,
            )


def _head(stored_head: Stored | Skipped | None) -> ZoneHead | None:
    """Return the head in a record, or None if it cannot be read."""
    record = stored_head.record if isinstance(stored_head, Stored) else None
    return record if isinstance(record, ZoneHead) else None
