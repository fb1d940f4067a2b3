"""The active in-memory copy of the shared state, updated from the bucket's changes.

A burst of writes is applied as a single change, as is a full read of the bucket. A partial batch is
never visible.
"""

import asyncio
import heapq
import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from smartgw.base.os import memory
from smartgw.state.buckets import RESTORE_KEY
from smartgw.state.config_state import (
    ConfigState,
    Draft,
    FullSync,
    KeyValueEntry,
    Skipped,
    StateDiff,
    Stored,
    digest_part_of,
)
from smartgw.state.loss_check import LossCheck
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

BATCH_DELAY: Final = 0.02
"""Seconds to collect changes, so that a burst produces a single new state."""
MAX_BATCH_DELAY: Final = 0.5
"""Seconds after which collected changes are applied even if more are still arriving."""
GENERATION_STEP: Final = 1_000_000
"""After a restore, generations resume at a multiple of this, so that all gateways agree."""
PAUSE_KEY: Final = "turn"
"""A writer deletes this key to make other writers pause for up to `PAUSE_TIMEOUT` seconds.
Otherwise, faster writes could starve a batch that requires the bucket to be unchanged.
"""
PAUSE_TIMEOUT: Final = 2.0

type OnChange = Callable[[ConfigState, StateDiff], None]
_log = logging.getLogger(__name__)


class StateCache:
    """Collects the entries from `BucketFollower` and applies them.

    Attributes:
        on_change: Called on the event loop with each new `ConfigState` and its diff.
        on_loaded: Called once, after the bucket has been read.
        behind: Returns whether more changes are about to arrive.
        updated: An event that wakes its waiters on each new `ConfigState`.
        loaded: Whether the bucket has been read since startup.
        counters: The numbers of applied changes and of missed entries.
    """

    def __init__(
        self, on_change: OnChange, on_loaded: Callable[[], None], behind: Callable[[], bool]
    ) -> None:
        self.state = ConfigState()
        self.loaded = False
        self.updated = asyncio.Event()
        self.counters: dict[str, int] = dict.fromkeys(("changes", "missed_changes"), 0)
        self._on_change = on_change
        self._on_loaded = on_loaded
        self._behind = behind
        self._log = RateLimitedLogger(30.0, _log)
        self._draft: Draft | None = None
        self._full_sync: FullSync | None = None
        self._bucket = ""
        self._revision = 0
        self._streamed_revision = 0
        self._complete_revision = 0
        self._last_gap_revision = 0
        self._restored_at = 0.0
        self._partial = False
        self._pause_revision = 0
        self._pause_deadline = 0.0
        self._batch_started = 0.0
        self._settling = memory.BulkChangeFreezer()
        self._flush_timer: asyncio.TimerHandle | None = None
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._order = 0

    def restore(self, state: ConfigState) -> None:
        """Apply a state loaded from disk."""
        self.state = state
        self._bucket = state.bucket
        self._revision = state.revision
        self._streamed_revision = state.revision
        self._complete_revision = state.revision

    def offset(self, offset: int) -> None:
        """Adopt the generation offset of another gateway that has observed a restore."""
        if offset > self.state.generation_offset and self.loaded:
            self._draft = self._draft or Draft(self.state)
            self._draft.generation_offset = offset
            self._flush()

    def current(self) -> ConfigState | None:
        """Apply all received writes and return the state, or None if more must arrive first."""
        self._flush()
        return self.state if self._draft is None else None

    def stop(self) -> None:
        """Stop applying changes."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()

    # ---- the latest received data, including unapplied changes ----

    @property
    def replaced(self) -> bool:
        """Whether a replacement bucket is being read, which makes the state unreliable."""
        return self._full_sync is not None and self._full_sync.replace

    @property
    def pause_revision(self) -> int:
        """The revision of the active pause request, or 0 if there is none."""
        return self._pause_revision if time.monotonic() < self._pause_deadline else 0

    @property
    def received_revision(self) -> int:
        """The revision that the state will have once the received entries are applied."""
        return self._revision

    def entry_at(self, key: str) -> Stored | Skipped | None:
        """Return the latest entry for a key, or None."""
        return (self.state.records.get if self._draft is None else self._draft.stored)(key)

    async def wait_until_applied(self, revision: int, timeout: float | None = None) -> None:
        """Wait until the write at `revision` is applied locally, or `timeout` seconds have passed.

        A timeout raises no error, so omit it if the write has to be in the state afterward.
        """
        if self.state.revision >= revision:
            return
        waiter = asyncio.get_running_loop().create_future()
        self._order += 1
        heapq.heappush(self._waiters, (revision, self._order, waiter))
        if self._has_ready_waiter:
            self._flush_in(0)
        await asyncio.wait((waiter,), timeout=timeout)

    # ---- the `BucketSink` interface ----

    @property
    def position(self) -> tuple[str, int]:
        """The identity of the bucket, and the last processed revision."""
        return self._bucket, self._streamed_revision

    @property
    def record_count(self) -> int:
        """The number of records, after applying the complete changes that have arrived."""
        self._flush()
        return len(self.state.records)

    def loss_check(self) -> LossCheck | None:
        self._flush()
        return LossCheck.of(self.state, self._complete_revision, time.time())

    def begin_sync(self, full_sync: FullSync) -> None:
        self._flush()
        self._full_sync = full_sync
        self._restored_at = self.state.restored_at
        if full_sync.replace:
            self._draft = Draft(self.state)
            self._revision = 0
            self._streamed_revision = 0

    def add_entry(self, entry: KeyValueEntry, *, from_sync: bool) -> None:
        if self._draft is None:
            self._draft = Draft(self.state)
        self._revision = max(self._revision, entry.revision)
        if from_sync and entry.key == RESTORE_KEY:
            self._restored_at = entry.time
        if not from_sync:
            if entry.revision == self._complete_revision + 1:
                self._complete_revision = entry.revision
            # The bucket dropped a superseded write, so its change is complete only once the later
            # writes arrive.
            if entry.revision > self._streamed_revision + 1:
                self._partial = True
                self._last_gap_revision = entry.revision
            self._streamed_revision = entry.revision
            if entry.commit:
                self._pause_revision = 0
            elif entry.key == PAUSE_KEY and not self.pause_revision:
                self._pause_revision = entry.revision
                self._pause_deadline = time.monotonic() + PAUSE_TIMEOUT
        already_deleted = entry.value is None and self._draft.stored(entry.key) is None
        if not self._draft.apply_entry(entry, self._full_sync):
            return
        self._settling.record(1)
        if self.replaced:
            return  # applied all at once when the read ends
        if from_sync and entry.revision <= self._streamed_revision and not already_deleted:
            self.counters["missed_changes"] += 1
            self._log(logging.WARNING, "healed", "state: a full read found a missed change")
        if self._flush_timer is None:
            self._batch_started = time.monotonic()
            self._flush_in(0 if self._has_ready_waiter else BATCH_DELAY)
        elif self._has_ready_waiter:
            self._flush_in(0)

    async def end_sync(self, full_sync: FullSync) -> None:
        records = self.state.records.items()
        missed = [key for key, stored in records if full_sync.was_deleted(key, stored)]
        if self._draft is None:
            self._draft = Draft(self.state)
        for key in missed:
            self._draft.remove_if_missing(key, full_sync)
        if not full_sync.replace:
            self.counters["missed_changes"] += len(missed)
        self._bucket = full_sync.bucket
        # The last write may be a deletion that has expired.
        self._streamed_revision = self._revision = max(self._revision, full_sync.floor)
        self._complete_revision = self._revision
        self._last_gap_revision = 0
        self._draft.restored_at = self._restored_at
        self._full_sync = None
        self._flush()

    def abort_sync(self) -> None:
        if self.replaced:
            self._draft = None
            self._bucket = self.state.bucket
            self._revision = self.state.revision
            self._streamed_revision = self._revision
        self._full_sync = None

    def caught_up(self) -> None:
        self._partial = self._partial and self.loaded
        self._flush()
        if not self.loaded:
            self.loaded = True
            memory.freeze_heap()
            self._on_loaded()

    # ---- the `LocalCopy` interface ----

    def revisions(self) -> Iterable[tuple[str, int]]:
        self._flush()
        return ((key, entry.revision) for key, entry in self.state.records.items())

    def matches(self, key: str, entry: KeyValueEntry | None) -> bool:
        stored = self.entry_at(key)
        if stored is None or entry is None:
            return stored is None and entry is None
        return stored.digest_part == digest_part_of(key, entry.revision, entry.value or b"")

    def confirm(self, revision: int) -> None:
        # Later writes that arrived meanwhile continue the sequence only if none was skipped.
        is_contiguous = self._last_gap_revision <= revision
        self._complete_revision = self._streamed_revision if is_contiguous else revision

    # ---- applying collected changes ----

    @property
    def _has_ready_waiter(self) -> bool:
        return bool(self._waiters) and self._waiters[0][0] <= self._revision

    def _flush_in(self, seconds: float) -> None:
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._flush_timer = asyncio.get_running_loop().call_later(seconds, self._on_flush_timer)

    def _on_flush_timer(self) -> None:
        self._flush_timer = None
        overdue = time.monotonic() > self._batch_started + MAX_BATCH_DELAY
        if self._behind() and not overdue and not self._has_ready_waiter:
            self._flush_in(BATCH_DELAY)
        else:
            self._flush()

    def _flush(self) -> None:
        """Apply the collected entries, unless they are part of an incomplete read."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        if self._draft is None or self.replaced:
            return
        # A full read can be ahead of the stream of writes, and may contain a partial batch.
        if (self._partial or self._streamed_revision < self._revision) and self._behind():
            self._flush_in(BATCH_DELAY)
            return
        draft = self._draft
        self._draft = None
        self._partial = False
        before = self.state
        self.state, diff = draft.build(self._revision, self._bucket)
        is_restored = self.state.restored_at != before.restored_at
        reuses_revision = is_restored and bool(diff) and self._revision == before.revision
        if self._revision < before.revision or reuses_revision:
            offset = (before.generation // GENERATION_STEP + 1) * GENERATION_STEP
            self.state = replace(self.state, generation_offset=max(offset, draft.generation_offset))
        self.updated.set()
        self.updated.clear()
        self.counters["changes"] += bool(diff)
        # Also notify when only the generation changed, because callers may be waiting for it.
        if diff or is_restored or self.state.generation != before.generation:
            try:
                self._on_change(self.state, diff)
            except Exception as error:
                self._log(logging.ERROR, "change", "state: failed to apply a change", error=error)
        while self._has_ready_waiter:
            _, _, waiter = heapq.heappop(self._waiters)
            if not waiter.done():
                waiter.set_result(None)
