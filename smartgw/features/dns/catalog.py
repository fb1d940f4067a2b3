"""Builds the active zones from the stored records (contract 8.4, 8.6, 8.11).

A new version becomes active once its head and all of its parts are present and valid. Until then,
the previous version is served. A zone with no valid version is marked unknown, so that its names do
not get negative answers. Large zones are built in a thread.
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
"""Seconds to build zones before yielding to the event loop."""
GATHER: Final = 0.1
"""Seconds after which finished zones are published, even if more are still pending."""
LARGE: Final = 60_000
"""Bytes of changed content above which a zone is built in a thread."""
MOST_READ: Final = 500
"""The maximum number of records parsed on the event loop, at about 30 us each."""
TOLD: Final = 5.0
"""Seconds between progress messages during a long load."""
MANY: Final = 20_000
"""The number of new records after which existing objects are excluded from garbage collection."""
_MAX_CLOCK_SKEW: Final = 60.0
"""Seconds by which the clocks of two NATS servers may differ."""

_log = logging.getLogger(__name__)

Contents = tuple[tuple[bytes, ...], ...]
"""The content of a zone's parts, grouped by shard."""


@dataclass(frozen=True, slots=True)
class Version:
    """A version of a zone, with the head and contents that it was built from.

    `zone` contains the user's records. `signed` adds keys and signatures if the zone is signed.
    """

    zone: Zone
    head: Stored
    contents: Contents
    signed: SignedZone | None = None

    @property
    def served(self) -> Zone:
        """The zone used for answers and transfers."""
        return self.signed or self.zone

    @property
    def record(self) -> ZoneHead:
        """The head of the zone."""
        record = self.head.record
        assert isinstance(record, ZoneHead)
        return record

    def is_undone_by(self, head: Stored | Skipped | None) -> bool:
        """Return whether a stored head is older than this version, as after a backup
        is restored.
        """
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
    """The input for building a large zone. `before` is the previous version, for reuse."""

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
    """Builds zones from the shared state in the background. Create it on its event loop.

    `on_change(catalog)` is called with each new catalog. `encryptor` decrypts DNSSEC keys.

    Attributes:
        catalog: The active zones. Zones with no valid version are included as unknown.
        known: Whether the initial load is complete, so that the catalog lists every zone.
        errors: Why the latest version of a zone could not be applied, by origin.
        records: The number of records in all zones.
        on_undone: Called for each zone that a restored backup has rolled back. The current
            version stays active until the zone is written again.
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
        """Start building zones."""
        self._task = asyncio.create_task(self._run(), name="zones")

    async def stop(self) -> None:
        """Stop building zones."""
        await end(*self._large.values(), self._task)

    def follow(self, desired: Desired, origins: Iterable[bytes]) -> None:
        """Queue changed zones for rebuilding from the given shared state."""
        self._desired = desired
        self._due.update(dict.fromkeys(origins))
        self._wake.set()

    @property
    def waiting(self) -> int:
        """The number of zones that are not built yet."""
        return len(self._due) + len(self._large)

    @property
    def count(self) -> int:
        """The number of active zones."""
        return len(self._versions)

    def version(self, origin: bytes) -> Version | None:
        """Return the active version of a zone, or None."""
        return self._versions.get(origin)

    async def reach(self, origin: bytes, revision: int) -> None:
        """Wait until a stored version of a zone has been applied or has failed.

        This can block indefinitely, so call it with a timeout.
        """
        while self._desired.revision < revision or any(
            origin in some for some in (self._due, self._made, self._large)
        ):
            self._moved.clear()
            await self._moved.wait()

    async def in_force(self) -> None:
        """Wait until all zone changes so far have been applied or have failed."""
        for origin in (*self._due, *self._made, *self._large):
            await self.reach(origin, 0)

    # ---- building ----

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self._make_all()
            except Exception as error:  # one failure must not block later changes
                self._log(
                    logging.ERROR,
                    "internal",
                    "zones: building failed with an unexpected error",
                    error=error,
                )
                self._publish()

    async def _make_all(self) -> None:
        since = told = turn = time.monotonic()
        while self._due:
            origin = next(iter(self._due))
            del self._due[origin]
            if origin in self._large:
                self._again.add(origin)  # rebuild after the current build finishes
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
                _log.info("zones: %d built, %d remaining", len(self._made), self.waiting)
            if now - turn > TURN:
                await asyncio.sleep(0)
                turn = time.monotonic()
        if self.known or not self._large:
            self._publish()

    async def _make_large(self, origin: bytes, large: _Large) -> None:
        """Build a large zone in a thread, so that other zones are not delayed."""
        try:
            self._made[origin] = await self._aside.run(large.make, self._vault)
            self.faults.pop(origin, None)
        except Exception as error:
            self._failed(origin, _words(error))
        finally:
            del self._large[origin]
            if origin in self._again:
                # The zone changed during the build. A failed build is retried only after a change.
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
        """Return a zone's latest version, the input for a large build, or None if it was deleted.

        Raises:
            ValueError: The latest version is unusable, so the active version must stay.
        """
        before = self._made.get(origin) or self._versions.get(origin)
        desired = self._desired
        stored = desired.records.get(head_key(origin))
        if stored is None:
            return None
        if not isinstance(stored, Stored) or not isinstance(stored.record, ZoneHead):
            reason = stored.reason if isinstance(stored, Skipped) else "unexpected record type"
            raise ValueError(f"its record cannot be read: {reason}")
        if before is not None and before.head is stored:
            return before
        if before is not None and before.is_undone_by(stored):
            self.on_undone(origin)
            raise ValueError(
                "it was restored from a backup and is waiting for the current serial and keys"
            )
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
        text = f"zones: the latest version of {name} could not be applied: {fault}"
        self._log(logging.WARNING, f"{name} {fault}", text)


def stored_zone(desired: Desired, head: ZoneHead) -> Zone:
    """Build the zone that a head describes, whether or not it is active. Raises ValueError."""
    return _whole(head, _contents(desired, head))


def _words(error: Exception) -> str:
    """Describe why a zone could not be built. Anything but a ValueError is an internal error."""
    if isinstance(error, ValueError):
        return str(error)
    return f"internal error: {type(error).__name__}: {error}"


def _signed(
    zone: Zone, head: ZoneHead, before: Version | None, vault: Vault | None
) -> SignedZone | None:
    """Sign a zone if its head has keys. Raises ValueError if it would not validate."""

    def unseal(sealed: str) -> bytes:
        if vault is None:
            raise ValueError("it is signed, but this gateway has no encryption.key_file")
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
            raise ValueError("one of its stored parts is missing")
        return stored.record.content

    return tuple(tuple(map(content, place)) for place in head.places)


def _is_quick(before: Version | None, head: ZoneHead, contents: Contents) -> bool:
    """Return whether the changes since `before` are small enough to build on the event loop.

    The size in the head is not used, because it may be wrong.
    """
    new = ((head.content,), *contents)
    old = ((),) * len(new) if before is None else ((before.record.content,), *before.contents)
    changed = [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
    if sum(max(sum(map(len, place)) for place in pair) for pair in changed) > LARGE:
        return False
    return sum(difference(*map(b"".join, pair)).records for pair in changed) <= MOST_READ


def _followed(before: Version, head: ZoneHead, contents: Contents) -> Zone | None:
    """Apply the changed contents to `before`. Return None if a full build is needed or faster."""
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
                # Release the GIL so that the event loop can run.
                time.sleep(0)

    return _checked(build(head.origin, changes()), head)


def _checked(zone: Zone, head: ZoneHead) -> Zone:
    if (zone.serial, zone.records) != (head.serial, head.records):
        raise ValueError("its stored parts do not match the serial and record count in its head")
    return zone
