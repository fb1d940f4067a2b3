"""Builds the active zones from the stored records.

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
from smartgw.features.dns.records import ZoneHead, ZonePart, head_key, part_key
from smartgw.state.config_state import ConfigState, Skipped, Stored
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.edits import Change, apply, build
from smartgw_dns.zones.zone import Zone, text_of
from smartgw_dns.zones.zone_storage import difference
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

SLICE_SECONDS: Final = 0.001
"""Seconds to build zones before yielding to the event loop."""
PUBLISH_SECONDS: Final = 0.1
"""Seconds after which finished zones are published, even if more are still pending."""
MAX_INLINE_BYTES: Final = 60_000
"""Bytes of changed content above which a zone is built in a thread."""
MAX_INLINE_RECORDS: Final = 500
"""The maximum number of records parsed on the event loop, at about 30 us each."""
PROGRESS_SECONDS: Final = 5.0
"""Seconds between progress messages during a long load."""
GC_FREEZE_RECORDS: Final = 20_000
"""The number of new records after which existing objects are excluded from garbage collection."""

_log = logging.getLogger(__name__)

Contents = tuple[tuple[bytes, ...], ...]
"""The content of a zone's parts, grouped by shard."""


@dataclass(frozen=True, slots=True)
class Version:
    """A version of a zone, with the head and contents that it was built from."""

    zone: Zone
    head: Stored
    contents: Contents

    @property
    def record(self) -> ZoneHead:
        """The head of the zone."""
        record = self.head.record
        assert isinstance(record, ZoneHead)
        return record


@dataclass(frozen=True, slots=True)
class _LargeBuild:
    """The input for building a large zone. `before` is the previous version, for reuse."""

    before: Version | None
    head: Stored
    record: ZoneHead
    contents: Contents

    def run(self) -> Version:
        """Build the zone. Raises ValueError."""
        zone = None
        if self.before is not None and len(self.before.contents) == len(self.contents):
            zone = _build_incrementally(self.before, self.record, self.contents)
        zone = zone or _build_full(self.record, self.contents)
        return Version(zone, self.head, self.contents)


class Zones:
    """Builds zones from the shared state in the background. Create it on its event loop.

    `on_change(catalog)` is called with each new catalog.

    Attributes:
        catalog: The active zones. Zones with no valid version are included as unknown.
        known: Whether the initial load is complete, so that the catalog lists every zone.
        errors: Why the latest version of a zone could not be applied, by origin.
        records: The number of records in all zones.
    """

    def __init__(
        self,
        on_change: Callable[[ZoneCatalog], None],
        executor: BackgroundExecutor,
    ) -> None:
        self.catalog = ZoneCatalog()
        self.known = False
        self.errors: dict[bytes, str] = {}
        self.records = 0
        self._on_change = on_change
        self._executor = executor
        self._versions: dict[bytes, Version] = {}
        self._state = ConfigState()
        self._due: dict[bytes, None] = {}
        self._built: dict[bytes, Version | None] = {}
        self._large_builds: set[bytes] = set()
        self._rebuild: set[bytes] = set()
        self._unknown: set[bytes] = set()
        self._settled = 0
        self._wake = asyncio.Event()
        self._progress = asyncio.Event()
        self._tasks = Tasks()
        self._log = RateLimitedLogger(60.0, _log)

    def start(self) -> None:
        """Start building zones."""
        self._tasks.when(self._wake, self._build_all, name="zone builds")

    async def stop(self) -> None:
        """Stop building zones."""
        await self._tasks.stop()

    def apply(self, state: ConfigState, origins: Iterable[bytes]) -> None:
        """Queue changed zones for rebuilding from the given shared state."""
        self._state = state
        self._due.update(dict.fromkeys(origins))
        self._wake.set()

    @property
    def waiting(self) -> int:
        """The number of zones that are not built yet."""
        return len(self._due) + len(self._large_builds)

    @property
    def count(self) -> int:
        """The number of active zones."""
        return len(self._versions)

    def version(self, origin: bytes) -> Version | None:
        """Return the active version of a zone, or None."""
        return self._versions.get(origin)

    async def wait_for_revision(self, origin: bytes, revision: int) -> None:
        """Wait until a stored version of a zone has been applied or has failed.

        This can block indefinitely, so call it with a timeout.
        """
        while self._state.revision < revision or any(
            origin in pending for pending in (self._due, self._built, self._large_builds)
        ):
            self._progress.clear()
            await self._progress.wait()

    async def wait_applied(self) -> None:
        """Wait until all zone changes so far have been applied or have failed."""
        for origin in (*self._due, *self._built, *self._large_builds):
            await self.wait_for_revision(origin, 0)

    # ---- building ----

    async def _build_all(self) -> None:
        last_publish = last_log = slice_start = time.monotonic()
        while self._due:
            origin = next(iter(self._due))
            del self._due[origin]
            if origin in self._large_builds:
                self._rebuild.add(origin)  # rebuild after the current build finishes
                continue
            try:
                built = self._build(origin)
                if isinstance(built, _LargeBuild):
                    self._large_builds.add(origin)
                    self._tasks.once(self._build_large(origin, built), name="large zone build")
                else:
                    self._built[origin] = built
                    self.errors.pop(origin, None)
            except Exception as error:
                self._record_failure(origin, error)
            now = time.monotonic()
            if self.known and now - last_publish > PUBLISH_SECONDS:
                self._publish()
                last_publish = now
            elif now - last_log > PROGRESS_SECONDS:
                last_log = now
                _log.info("zones: %d built, %d remaining", len(self._built), self.waiting)
            if now - slice_start > SLICE_SECONDS:
                await asyncio.sleep(0)
                slice_start = time.monotonic()
        if self.known or not self._large_builds:
            self._publish()

    async def _build_large(self, origin: bytes, large: _LargeBuild) -> None:
        """Build a large zone in a thread, so that other zones are not delayed."""
        try:
            self._built[origin] = await self._executor.run(large.run)
            self.errors.pop(origin, None)
        except Exception as error:
            self._record_failure(origin, error)
        finally:
            self._large_builds.remove(origin)
            if origin in self._rebuild:
                # The zone changed during the build. A failed build is retried only after a change.
                self._rebuild.remove(origin)
                self._due[origin] = None
            self._wake.set()

    def _publish(self) -> None:
        """Apply all zones that were built since the last call."""
        built, self._built = self._built, {}
        changed: list[Zone] = []
        removed: list[bytes] = []
        for origin, version in built.items():
            before = self._versions.get(origin)
            if before is version:
                continue
            if before is not None:
                self.records -= before.zone.records
            if version is None:
                removed.append(origin)
                del self._versions[origin]
            else:
                changed.append(version.zone)
                self._versions[origin] = version
                self.records += version.zone.records
        unknown = self.errors.keys() - self._versions.keys()
        changed += map(Zone.unknown, unknown - self._unknown)
        removed += self._unknown - unknown - self._versions.keys()
        self._unknown = unknown
        if changed or removed or not self.known:
            self.known = True
            self.catalog = self.catalog.changed(changed, removed)
            self._on_change(self.catalog)
        if self.records - self._settled > GC_FREEZE_RECORDS:
            self._settled = self.records
            memory.freeze_heap()
        self._progress.set()

    def _build(self, origin: bytes) -> Version | _LargeBuild | None:
        """Return a zone's latest version, the input for a large build, or None if it was deleted.

        Raises:
            ValueError: The latest version is unusable, so the active version must stay.
        """
        before = self._built.get(origin) or self._versions.get(origin)
        state = self._state
        stored = state.records.get(head_key(origin))
        if stored is None:
            return None
        if not isinstance(stored, Stored) or not isinstance(stored.record, ZoneHead):
            reason = stored.reason if isinstance(stored, Skipped) else "unexpected record type"
            raise ValueError(f"its record cannot be read: {reason}")
        if before is not None and before.head is stored:
            return before
        head = stored.record
        contents = _contents(state, head)
        same_layout = before is not None and len(before.contents) == len(contents)
        zone = None
        if before is not None and same_layout and _fits_inline(before, head, contents):
            zone = _build_incrementally(before, head, contents)
        if zone is None and _fits_inline(before=None, head=head, contents=contents):
            zone = _build_full(head, contents)
        if zone is None:
            return _LargeBuild(before, stored, head, contents)
        return Version(zone, stored, contents)

    def _record_failure(self, origin: bytes, error: Exception) -> None:
        reason = str(error)
        if not isinstance(error, ValueError):
            reason = f"internal error: {type(error).__name__}: {reason}"
        self.errors[origin] = reason
        name = text_of(origin)
        text = f"zones: the latest version of {name} could not be applied: {reason}"
        self._log(logging.WARNING, f"{name} {reason}", text)


def _contents(state: ConfigState, head: ZoneHead) -> Contents:
    """Return the content of a zone's parts. Raises ValueError."""

    def content(name: str) -> bytes:
        stored = state.stored(part_key(head.origin, name))
        if stored is None or not isinstance(stored.record, ZonePart):
            raise ValueError("one of its stored parts is missing")
        return stored.record.content

    return tuple(tuple(map(content, shard)) for shard in head.shards)


def _fits_inline(before: Version | None, head: ZoneHead, contents: Contents) -> bool:
    """Return whether the changes since `before` are small enough to build on the event loop.

    The size in the head is not used, because it may be wrong.
    """
    new = ((head.content,), *contents)
    old = ((),) * len(new) if before is None else ((before.record.content,), *before.contents)
    changed = [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
    if sum(max(sum(map(len, shard)) for shard in pair) for pair in changed) > MAX_INLINE_BYTES:
        return False
    return sum(difference(*map(b"".join, pair)).records for pair in changed) <= MAX_INLINE_RECORDS


def _build_incrementally(before: Version, head: ZoneHead, contents: Contents) -> Zone | None:
    """Apply the changed contents to `before`. Return None if a full build is needed or faster."""
    steps = [difference(before.record.content, head.content)]
    steps += [
        difference(b"".join(old), b"".join(new))
        for old, new in zip(before.contents, contents, strict=True)
        if old != new
    ]
    if 2 * sum(step.records for step in steps) > before.zone.records:
        return None
    try:
        return _verify(apply(before.zone, chain.from_iterable(steps)), head)
    except ValueError:
        return None


def _build_full(head: ZoneHead, contents: Contents) -> Zone:
    """Build the zone from its head and contents. Raises ValueError."""

    def changes() -> Iterable[Change]:
        yield from difference(b"", head.content)
        for shard in contents:
            yield from difference(b"", b"".join(shard))
            if len(contents) > 1:
                # Release the GIL so that the event loop can run.
                time.sleep(0)

    return _verify(build(head.origin, changes()), head)


def _verify(zone: Zone, head: ZoneHead) -> Zone:
    if (zone.serial, zone.records) != (head.serial, head.records):
        raise ValueError("its stored parts do not match the serial and record count in its head")
    return zone
