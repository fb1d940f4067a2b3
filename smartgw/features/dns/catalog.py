"""Builds the zones in force from the store's records (contract 8.4, 8.6, 8.11).

A new version comes into force when its head and all parts are there and valid. Until then the
previous version stays. A zone without a valid version is unknown, so its names are not denied.
Large zones are built in a thread.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain
from typing import Final

from smartgw.base.os import memory
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.vault import Locked, Vault
from smartgw.features.dns.records import ZoneHead, ZonePart, head_key, part_key
from smartgw.state.desired import Desired, Skipped, Stored
from smartgw_dns.dnssec.signed_zone import SignedZone, sign
from smartgw_dns.zones.catalog import Catalog
from smartgw_dns.zones.edits import Change, apply, build
from smartgw_dns.zones.zone import Zone, text_of
from smartgw_dns.zones.zone_storage import difference
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end

TURN: Final = 0.001
"""Seconds of making zones before others have their turn."""
GATHER: Final = 0.1
"""Seconds after which what is made comes into force though more is to be made."""
LARGE: Final = 60_000
"""Octets of changed content from which on a zone is made beside the event loop."""
MOST_READ: Final = 500
"""Records that are read on it, at 30 us each."""
TOLD: Final = 5.0
"""Seconds between two lines in the log about a load that takes long."""
MANY: Final = 20_000
"""Records after which the collector is told to leave what there is alone."""
_MAX_CLOCK_SKEW: Final = 60.0
"""Seconds by which the clocks of two NATS servers may differ."""

_log = logging.getLogger(__name__)

Contents = tuple[tuple[bytes, ...], ...]
"""For each place of a zone what its parts hold."""


@dataclass(frozen=True, slots=True)
class Version:
    """A version of a zone, with the record and the contents that it was built from.

    `zone` has the records that users wrote. `signed` adds keys and signatures, if it has any.
    """

    zone: Zone
    head: Stored
    contents: Contents
    signed: SignedZone | None = None

    @property
    def served(self) -> Zone:
        """The zone for answers and transfers."""
        return self.signed or self.zone

    @property
    def record(self) -> ZoneHead:
        """The head of the zone."""
        record = self.head.record
        assert isinstance(record, ZoneHead)
        return record

    def is_undone_by(self, head: Stored | Skipped | None) -> bool:
        """Return whether a stored head is an earlier one, as after the restore of a backup."""
        own = self.head
        if head is None or head.time >= own.time:
            return False
        if head.revision < own.revision or own.time - head.time > _MAX_CLOCK_SKEW:
            return True
        # `smartgw restore` gives a record a new revision but keeps its time. A slightly earlier
        # time alone may also come from the clock of a new NATS leader.
        record = head.record if isinstance(head, Stored) else None
        return (
            isinstance(record, ZoneHead)
            and 0 < (self.record.serial - record.serial) % 2**32 < 2**31
        )


@dataclass(frozen=True, slots=True)
class _Large:
    """The input for a large zone. `before` is the previous version, which may be similar."""

    before: Version | None
    head: Stored
    record: ZoneHead
    contents: Contents

    def make(self, vault: Vault | None) -> Version:
        """Build the zone. Raises ValueError."""
        zone = None
        if self.before is not None and len(self.before.contents) == len(self.contents):
            zone = _followed(self.before, self.record, self.contents)
        zone = zone or _whole(self.record, self.contents)
        signed = _signed(zone, self.record, self.before, vault)
        return Version(zone, self.head, self.contents, signed)


class Zones:
    """Create it in its loop, `start` it, pass each change of the shared state, and `stop` it.

    `on_change(catalog)` is called with each new catalog. `vault` opens the keys of signed zones.

    Attributes:
        catalog: the zones in force. Zones without a valid version are included as unknown.
        known: all zones of the shared state are built, so other names have no zone.
        faults: why the newest version of a zone is not in force, by origin.
        records: the number of records in all zones.
        on_undone: gets each zone that a backup has set back. Its version stays in force until the
            zone is written again.
    """

    def __init__(
        self,
        on_change: Callable[[Catalog], None],
        aside: BackgroundExecutor,
        vault: Vault | None = None,
    ) -> None:
        self.catalog = Catalog()
        self.known = False
        self.faults: dict[bytes, str] = {}
        self.records = 0
        self.on_undone: Callable[[bytes], None] = lambda _: None
        self._on_change = on_change
        self._aside = aside
        self._vault = vault
        self._versions: dict[bytes, Version] = {}
        self._desired = Desired()
        self._due: dict[bytes, None] = {}
        self._made: dict[bytes, Version | None] = {}
        self._large: dict[bytes, asyncio.Task[None]] = {}
        self._again: set[bytes] = set()
        self._unknown: set[bytes] = set()
        self._settled = 0
        self._wake = asyncio.Event()
        self._moved = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._log = RateLimitedLogger(60.0, _log)

    def start(self) -> None:
        """Start to build zones."""
        self._task = asyncio.create_task(self._run(), name="zones")

    async def stop(self) -> None:
        """Stop building zones."""
        await end(*self._large.values(), self._task)

    def follow(self, desired: Desired, origins: Iterable[bytes]) -> None:
        """Apply changes of these zones. `desired` is the whole shared state."""
        self._desired = desired
        self._due.update(dict.fromkeys(origins))
        self._wake.set()

    @property
    def waiting(self) -> int:
        """The number of zones that are not built yet."""
        return len(self._due) + len(self._large)

    @property
    def count(self) -> int:
        """The number of zones in force."""
        return len(self._versions)

    def version(self, origin: bytes) -> Version | None:
        """Return the version of a zone in force, or None."""
        return self._versions.get(origin)

    async def reach(self, origin: bytes, revision: int) -> None:
        """Wait until a written version of a zone is in force, or has failed.

        This may wait for ever, so use a timeout.
        """
        while self._desired.revision < revision or any(
            origin in some for some in (self._due, self._made, self._large)
        ):
            self._moved.clear()
            await self._moved.wait()

    async def in_force(self) -> None:
        """Wait until the zones that have changed so far are in force, or have failed."""
        for origin in (*self._due, *self._made, *self._large):
            await self.reach(origin, 0)

    # ---- making ----

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self._make_all()
            except Exception as error:  # what failed now must not keep the next change away
                self._log(logging.ERROR, "internal", "zones: could not be made", error=error)
                self._publish()

    async def _make_all(self) -> None:
        since = told = turn = time.monotonic()
        while self._due:
            origin = next(iter(self._due))
            del self._due[origin]
            if origin in self._large:
                self._again.add(origin)  # when that is done
                continue
            try:
                made = self._make(origin)
                if isinstance(made, _Large):
                    making = self._make_large(origin, made)
                    self._large[origin] = asyncio.create_task(making, name="large zone")
                else:
                    self._made[origin] = made
                    self.faults.pop(origin, None)
            except Exception as error:
                self._failed(origin, _words(error))
            now = time.monotonic()
            if self.known and now - since > GATHER:
                self._publish()
                since = now
            elif now - told > TOLD:
                told = now
                _log.info("zones: %d made, %d to go", len(self._made), self.waiting)
            if now - turn > TURN:
                await asyncio.sleep(0)
                turn = time.monotonic()
        if self.known or not self._large:
            self._publish()

    async def _make_large(self, origin: bytes, large: _Large) -> None:
        """Build a large zone in a thread, while others come into force."""
        try:
            self._made[origin] = await self._aside.run(large.make, self._vault)
            self.faults.pop(origin, None)
        except Exception as error:
            self._failed(origin, _words(error))
        finally:
            del self._large[origin]
            if origin in self._again:
                # Something newer came meanwhile; what failed is not tried again without that.
                self._again.remove(origin)
                self._due[origin] = None
            self._wake.set()

    def _publish(self) -> None:
        """Apply all zones that were built since the last call."""
        made, self._made = self._made, {}
        changed: list[Zone] = []
        gone: list[bytes] = []
        for origin, version in made.items():
            before = self._versions.get(origin)
            if before is version:
                continue
            if before is not None:
                self.records -= before.zone.records
            if version is None:
                gone.append(origin)
                del self._versions[origin]
            else:
                changed.append(version.served)
                self._versions[origin] = version
                self.records += version.zone.records
        unknown = self.faults.keys() - self._versions.keys()
        changed += map(Zone.unknown, unknown - self._unknown)
        gone += self._unknown - unknown - self._versions.keys()
        self._unknown = unknown
        if changed or gone or not self.known:
            self.known = True
            self.catalog = self.catalog.changed(changed, gone)
            self._on_change(self.catalog)
        if self.records - self._settled > MANY:
            self._settled = self.records
            memory.settle()
        self._moved.set()

    def _make(self, origin: bytes) -> Version | _Large | None:
        """Return the newest version of a zone, the input for a large one, or None if it was
        deleted.

        Raises ValueError if the version in force has to stay.
        """
        before = self._made.get(origin) or self._versions.get(origin)
        desired = self._desired
        stored = desired.records.get(head_key(origin))
        if stored is None:
            return None
        if not isinstance(stored, Stored) or not isinstance(stored.record, ZoneHead):
            reason = stored.reason if isinstance(stored, Skipped) else "it is another record"
            raise ValueError(f"its record cannot be read: {reason}")
        if before is not None and before.head is stored:
            return before
        if before is not None and before.is_undone_by(stored):
            self.on_undone(origin)
            raise ValueError("it is from a backup, and has yet to get the present serial and keys")
        head = stored.record
        contents = _contents(desired, head)
        alike = before is not None and len(before.contents) == len(contents)
        zone = None
        if before is not None and alike and _is_quick(before, head, contents):
            zone = _followed(before, head, contents)
        if zone is None and _is_quick(before=None, head=head, contents=contents):
            zone = _whole(head, contents)
        # The names of a zone are sorted when it is first signed.
        sorts = head.signing is not None and (before is None or before.signed is None)
        if zone is None or (sorts and zone.records > MOST_READ):
            return _Large(before, stored, head, contents)
        return Version(zone, stored, contents, _signed(zone, head, before, self._vault))

    def _failed(self, origin: bytes, fault: str) -> None:
        self.faults[origin] = fault
        name = text_of(origin)
        text = f"zones: {name} is not in force as it was last written: {fault}"
        self._log(logging.WARNING, f"{name} {fault}", text)


def stored_zone(desired: Desired, head: ZoneHead) -> Zone:
    """Build the zone of a head, whether or not it is in force. Raises ValueError."""
    return _whole(head, _contents(desired, head))


def _words(error: Exception) -> str:
    """Return the reason why a zone could not be built.

    Only a ValueError is an error of the zone.
    """
    if isinstance(error, ValueError):
        return str(error)
    return f"internal error: {type(error).__name__}: {error}"


def _signed(
    zone: Zone, head: ZoneHead, before: Version | None, vault: Vault | None
) -> SignedZone | None:
    """Sign a zone if its head has keys. Raises ValueError if it would not validate."""

    def unseal(sealed: str) -> bytes:
        if vault is None:
            raise ValueError("it is signed, and this gateway has no vault.key_file")
        try:
            return vault.open(head_key(head.origin), sealed)
        except Locked as locked:
            raise ValueError(f"its private key is {locked}") from None

    if head.signing is None:
        return None
    return sign(zone, head.signing, unseal, None if before is None else before.signed)


def _contents(desired: Desired, head: ZoneHead) -> Contents:
    """Return the content of a zone's parts. Raises ValueError."""

    def content(name: str) -> bytes:
        stored = desired.stored(part_key(head.origin, name))
        if stored is None or not isinstance(stored.record, ZonePart):
            raise ValueError("a part of it is not there")
        return stored.record.content

    return tuple(tuple(map(content, place)) for place in head.places)


def _is_quick(before: Version | None, head: ZoneHead, contents: Contents) -> bool:
    """Return whether a zone can be built on the event loop, according to its changes since
    `before`.

    The head contains the size, but that may be wrong.
    """
    new = ((head.content,), *contents)
    old = ((),) * len(new) if before is None else ((before.record.content,), *before.contents)
    changed = [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
    if sum(max(sum(map(len, place)) for place in pair) for pair in changed) > LARGE:
        return False
    return sum(difference(*map(b"".join, pair)).records for pair in changed) <= MOST_READ


def _followed(before: Version, head: ZoneHead, contents: Contents) -> Zone | None:
    """Return the zone by applying the changed contents to `before`, or None if a full build is
    better.
    """
    steps = [difference(before.record.content, head.content)]
    for old, new in zip(before.contents, contents, strict=True):
        if old != new:
            steps.append(difference(b"".join(old), b"".join(new)))
    if 2 * sum(step.records for step in steps) > before.zone.records:
        return None
    try:
        return _checked(apply(before.zone, chain.from_iterable(steps)), head)
    except ValueError:
        return None


def _whole(head: ZoneHead, contents: Contents) -> Zone:
    """Build the zone from its head and contents. Raises ValueError."""

    def changes() -> Iterable[Change]:
        yield from difference(b"", head.content)
        for place in contents:
            yield from difference(b"", b"".join(place))
            if len(contents) > 1:
                # The event loop can have the interpreter.
                time.sleep(0)

    return _checked(build(head.origin, changes()), head)


def _checked(zone: Zone, head: ZoneHead) -> Zone:
    if (zone.serial, zone.records) != (head.serial, head.records):
        raise ValueError("its parts do not make what its head says")
    return zone
