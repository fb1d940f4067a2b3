"""Writes zone changes to the state store atomically (contract 8.6).

New parts are written first, then the head, which applies the change everywhere. Unused parts are
deleted last. If two changes to a zone race, the second is rejected.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.features.dns.catalog import Version, Zones, stored_zone
from smartgw.features.dns.records import (
    ID_BYTES,
    MOST_CONTENT,
    ZoneHead,
    ZonePart,
    head_key,
    is_inventory,
    part_key,
    part_name,
)
from smartgw.state.desired import Desired, Skipped, Stored
from smartgw.state.interface import ChangeRefused, Conflict, DurableState, StateUnavailable
from smartgw.state.jetstream import LARGEST
from smartgw.state.kinds import encode
from smartgw_dns.dnssec.signed_zone import check_signable, keep_delegations
from smartgw_dns.dnssec.signing import Signing
from smartgw_dns.zones.edits import EditRefused, Why, edit_serial, next_serial
from smartgw_dns.zones.zone import ROOT, Zone, text_of
from smartgw_dns.zones.zone_storage import Packed, pack, repack, with_serial
from smartgw_hosts.tasks import end

AT_ONCE: Final = 16
"""The maximum number of parts written concurrently."""
ABANDONED: Final = 3_600.0
"""Seconds after which an unreferenced part is assumed to be left over from a crashed writer."""
IN_FORCE: Final = 5.0
"""Seconds to wait for a stored change to be applied locally."""
LARGE: Final = 5_000
"""Zones with more records are packed in a thread."""
_RETRY_SECONDS: Final = 1.0
_LONGEST_PAUSE: Final = 60.0
_MOST_WAITING: Final = 1_000
"""The maximum number of cleanup tasks that wait while the state store is unavailable."""
_OFFSET_NAME, _OFFSET_BYTES = part_name(bytes(ID_BYTES)), 8
_OFFSET_KEY: Final = part_key(ROOT, _OFFSET_NAME)
"""The key that stores `catalog_offset`, as a part that no head references."""

_log = logging.getLogger(__name__)


class ZoneStore:
    """Writes zones to the state store and waits until they are applied locally."""

    def __init__(
        self,
        durable: DurableState,
        zones: Zones,
        aside: BackgroundExecutor,
    ) -> None:
        self.zones = zones
        self.durable = durable
        self._aside = aside
        self._sweeping: set[asyncio.Task[None]] = set()
        self._undone: set[bytes] = set()
        self._redoing: asyncio.Task[None] | None = None
        zones.on_undone = self._redo_soon

    async def put(
        self,
        before: Version | None,
        zone: Zone,
        touched: Collection[bytes] | None = None,
        *,
        over: Stored | Skipped | None = None,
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
            EditRefused: The zone is larger than about 80 MB or cannot be signed.
        """
        found = over or (None if before is None else before.head)
        old = _head(found)
        if over is not None or (old is not None and not self._intact(old)):
            touched = None
        signing = None if old is None else old.signing
        if before is not None and (old is None or before.is_undone_by(found)):
            signing = before.record.signing  # the parent's DS record refers to these keys
        if signing is not None:
            if touched is None and zone.records > LARGE:
                ttl = await self._aside.run(check_signable, zone)
            else:
                ttl = check_signable(zone, touched)
            signing = replace(signing, ttl=max(ttl, signing.ttl))
        packed = await self._pack(before, zone, touched)
        kept = packed.count and old is not None and len(old.places) == packed.count
        names = dict(enumerate(old.places)) if kept and old is not None else {}
        parts: list[ZonePart] = []
        for number, content in packed.places.items():
            names[number] = tuple(part_name(secrets.token_bytes(ID_BYTES)) for _ in _cut(content))
            pieces = zip(names[number], _cut(content), strict=True)
            parts += [ZonePart(zone.origin, name, piece) for name, piece in pieces]
        head = ZoneHead(
            zone.origin,
            zone.serial,
            zone.records,
            packed.size,
            content=packed.lead,
            places=tuple(names[number] for number in range(packed.count)),
            signing=signing,
        )
        if len(encode(head)) > LARGEST:
            raise EditRefused(Why.ZONE_TOO_LARGE, zone.origin)
        written = await self._write(zone.origin, parts)
        try:
            stored = await self.durable.write(head, 0 if found is None else found.revision)
        except (Conflict, StateUnavailable) as error:
            # Keep the parts if the head may have been stored (or if this task is canceled).
            if not (isinstance(error, StateUnavailable) and error.sent):
                self._delete_soon(zone.origin, written)
            raise
        if old is not None:
            self._delete_soon(zone.origin, old.parts - head.parts)
        if touched is None:
            self._delete_soon(zone.origin, self._abandoned(zone.origin))
        await self._in_force(zone.origin, stored.revision)
        return stored

    def head(self, origin: bytes) -> ZoneHead | None:
        """Return a zone's stored head, whether or not it has been applied."""
        return _head(self.durable.desired.stored(head_key(origin)))

    async def put_signing(
        self, origin: bytes, before: Signing | None, after: Signing | None, at: int | None = None
    ) -> None:
        """Replace a zone's keys, incrementing the serial if the signed zone changes.

        Raises:
            Conflict: The zone no longer has the keys `before` or the serial `at`.
            StateUnavailable: The change may not have been stored.
        """
        found = self.durable.desired.stored(head_key(origin))
        head = _head(found)
        if found is None or head is None or head.signing != before or at not in (None, head.serial):
            raise Conflict(0 if found is None else found.revision)
        if (version := self.zones.version(origin)) is not None and version.is_undone_by(found):
            raise Conflict(found.revision)
        if after == before:
            return
        if (before and before.published) != (after and after.published):
            serial = next_serial(head.serial)
            head = replace(head, serial=serial, content=with_serial(head.content, serial))
        stored = await self.durable.write(replace(head, signing=after), found.revision)
        await self._in_force(origin, stored.revision)

    async def raise_catalog_serial(self, least: int) -> None:
        """Raise `catalog_offset` so that the catalog serial is at least `minimum`.

        Raises Conflict or StateUnavailable.
        """
        await self.durable.look()
        desired = self.durable.desired
        offset = max(catalog_offset(desired) + 1, least - desired.revision)
        found = desired.records.get(_OFFSET_KEY)
        part = ZonePart(ROOT, _OFFSET_NAME, offset.to_bytes(_OFFSET_BYTES))
        await self.durable.write(part, 0 if found is None else found.revision)

    async def delete(self, origin: bytes, found: Stored | Skipped) -> None:
        """Delete the zone with the given stored head. Raises Conflict or StateUnavailable."""
        await self.durable.delete(head_key(origin), found.revision)
        if (head := _head(found)) is not None:
            self._delete_soon(origin, head.parts)
        self._delete_soon(origin, self._abandoned(origin))
        await self._in_force(origin, found.revision)

    async def stop(self) -> None:
        """Stop background cleanup. A later full write of a zone deletes its leftover parts."""
        await end(*self._sweeping, self._redoing)

    # ---- after the restore of a backup (contract 8.11) ----

    def _redo_soon(self, origin: bytes) -> None:
        self._undone.add(origin)
        if self._redoing is None or self._redoing.done():
            self._redoing = asyncio.create_task(self._redo_all(), name="restored zones")

    async def _redo_all(self) -> None:
        while self._undone:
            origin = self._undone.pop()
            try:
                await self._redo(origin)
            except (Conflict, StateUnavailable):
                self._undone.add(origin)
                await asyncio.sleep(_RETRY_SECONDS)
            except (ValueError, ChangeRefused) as error:
                _log.warning("zones: %s cannot be restored: %s", text_of(origin), error)

    async def _redo(self, origin: bytes) -> None:
        """Store a restored zone's records as the next version of the active zone.

        The current serial, keys and delegations are preserved, because secondaries ignore a lower
        serial, and resolvers reject an old key or an undelegated zone.
        """
        await self.zones.reach(origin, 0)
        desired, before = self.durable.desired, self.zones.version(origin)
        found = desired.stored(head_key(origin))
        head = _head(found)
        if before is None or head is None or not before.is_undone_by(found):
            return
        zone = await self._aside.run(stored_zone, desired, head)
        zone = await self._aside.run(
            keep_delegations, before.zone, zone, lambda child: head_key(child) in desired.records
        )
        await self.put(before, edit_serial(zone, next_serial(before.zone.serial)), over=found)

    # ---- steps ----

    async def _pack(
        self, before: Version | None, zone: Zone, touched: Collection[bytes] | None
    ) -> Packed:
        if before is None or touched is None or not before.contents:
            if zone.records > LARGE:
                return await self._aside.run(pack, zone)
            return pack(zone)
        head, contents = before.record, before.contents
        known = Packed(head.content, count=len(contents), size=head.size)
        return repack(known, lambda number: b"".join(contents[number]), zone, touched)

    async def _write(self, origin: bytes, parts: Iterable[ZonePart]) -> list[str]:
        """Store parts, a few at a time. Return their names."""
        written: list[str] = []
        free = asyncio.Semaphore(AT_ONCE)
        failed: list[Exception] = []

        async def write(part: ZonePart) -> None:
            async with free:
                if failed:
                    return
                written.append(part.name)
                try:
                    await self.durable.write(part, 0)
                except (Conflict, StateUnavailable) as error:
                    failed.append(error)

        await asyncio.gather(*map(write, parts))
        if failed:
            self._delete_soon(origin, written)
            error = failed[0]
            # A part may have been stored anyway, but it has no effect without a head.
            raise StateUnavailable(error.reason) if isinstance(error, StateUnavailable) else error
        return written

    def _intact(self, head: ZoneHead) -> bool:
        """Return whether all of a zone's parts are still valid, so the next version can
        reuse them.
        """
        stored, prefix = self.durable.desired.stored, part_key(head.origin, "")
        return all(stored(prefix + name) is not None for name in head.parts)

    def _abandoned(self, origin: bytes) -> list[str]:
        """Return the names of old parts that no version of a zone uses."""
        desired, prefix = self.durable.desired, part_key(origin, "")
        head = _head(desired.records.get(head_key(origin)))
        needed = frozenset[str]() if head is None else head.parts
        return [
            key.removeprefix(prefix)
            for key, stored in desired.records.items()
            if key.startswith(prefix)
            and not is_inventory(key)
            and key.removeprefix(prefix) not in needed
            and (isinstance(stored, Stored) or not stored.newer)
            and time.time() - stored.time > ABANDONED
        ]

    def _delete_soon(self, origin: bytes, names: Iterable[str]) -> None:
        """Delete parts in the background."""
        task = asyncio.create_task(self._delete(origin, set(names)), name="zone parts")
        self._sweeping.add(task)
        task.add_done_callback(self._sweeping.discard)

    async def _delete(self, origin: bytes, names: set[str]) -> None:
        """Delete parts, retrying while the state store is unavailable."""
        pause = _RETRY_SECONDS
        while names:
            name = names.pop()
            try:
                await self._delete_unused(origin, name)
            except StateUnavailable as error:
                if pause == _RETRY_SECONDS:
                    _log.info("zones: cannot delete an unused part yet: %s", error)
                if len(self._sweeping) > _MOST_WAITING:
                    return
                names.add(name)
                await asyncio.sleep(pause)
                pause = min(2 * pause, _LONGEST_PAUSE)

    async def _delete_unused(self, origin: bytes, name: str) -> None:
        """Delete a part, unless a restored backup needs it again. Raises StateUnavailable."""
        await self.durable.look()
        if (head := self.head(origin)) is None or name not in head.parts:
            with contextlib.suppress(Conflict):  # written by a newer gateway version
                await self.durable.delete(part_key(origin, name))

    async def _in_force(self, origin: bytes, revision: int) -> None:
        try:
            async with asyncio.timeout(IN_FORCE):
                await self.zones.reach(origin, revision)
        except TimeoutError:
            # The change is stored and will be applied eventually.
            _log.warning(
                "zones: a stored change has not been applied on this gateway after %g s", IN_FORCE
            )


def catalog_offset(desired: Desired) -> int:
    """Return the difference between the catalog zones' serial and the state revision (8.8)."""
    part = desired.record(_OFFSET_KEY)
    return int.from_bytes(part.content[:_OFFSET_BYTES]) if isinstance(part, ZonePart) else 0


def _head(found: Stored | Skipped | None) -> ZoneHead | None:
    """Return the head in a record, or None if it cannot be read."""
    record = found.record if isinstance(found, Stored) else None
    return record if isinstance(record, ZoneHead) else None


def _cut(content: bytes) -> list[bytes]:
    """Split content into chunks that each fit into one part."""
    return [content[at : at + MOST_CONTENT] for at in range(0, len(content), MOST_CONTENT)]
