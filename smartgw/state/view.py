"""The active in-memory copy of the shared state, updated from the bucket's changes.

A burst of writes is applied as a single change, as is a full read of the bucket. A partial batch is
never visible (contract 16.2).
"""

import asyncio
import heapq
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from smartgw.base.os import memory
from smartgw.state.desired import (
    Desired,
    Draft,
    FullSync,
    KeyValueEntry,
    Skipped,
    StateDifference,
    Stored,
)
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

GATHER: Final = 0.02
"""Seconds to collect changes, so that a burst produces a single new state."""
MOST: Final = 0.5
"""Seconds after which collected changes are applied even if more are still arriving."""
LIFT: Final = 1_000_000
"""After a restore, generations resume at a multiple of this, so that all gateways agree."""
TURN: Final = "turn"
"""A writer deletes this key to make other writers pause for up to `PAUSE_TIMEOUT` seconds.
Otherwise, faster writes could starve a batch that requires the bucket to be unchanged.
"""
TURN_SECONDS: Final = 2.0

SLICE, PAUSE = 256, 0.001
"""The number of records to scan in one step, and the seconds to yield between steps."""

OnChange = Callable[[Desired, StateDifference], None]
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
        self.desired = Desired()
        self.loaded = False
        self.news = asyncio.Event()
        self.counters: dict[str, int] = dict.fromkeys(("changes", "missed_changes"), 0)
        self._on_change = on_change
        self._on_loaded = on_loaded
        self._behind = behind
        self._log = RateLimitedLogger(30.0, _log)
        self._draft: Draft | None = None
        self._sweep: FullSync | None = None
        self._bucket = ""
        self._revision = 0
        self._told = 0
        self._partial = False
        self._turn = 0
        self._turn_ends = 0.0
        self._since = 0.0
        self._settling = memory.Settling()
        self._flushing: asyncio.TimerHandle | None = None
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._order = 0

    def restore(self, desired: Desired) -> None:
        """Apply a state loaded from disk."""
        self.desired = desired
        self._bucket = desired.bucket
        self._revision = desired.revision
        self._told = desired.revision

    def lift(self, lift: int) -> None:
        """Adopt the generation offset of another gateway that has observed a restore."""
        if lift > self.desired.lift and self.loaded:
            self._draft = self._draft or Draft(self.desired)
            self._draft.lift = lift
            self._flush()

    def current(self) -> Desired | None:
        """Apply all received writes and return the state, or None if more must arrive first."""
        self._flush()
        return self.desired if self._draft is None else None

    def stop(self) -> None:
        """Stop applying changes."""
        if self._flushing is not None:
            self._flushing.cancel()

    # ---- the latest received data, including unapplied changes ----

    @property
    def replaced(self) -> bool:
        """Whether a replacement bucket is being read, which makes the state unreliable."""
        return self._sweep is not None and self._sweep.replace

    @property
    def turn(self) -> int:
        """The revision of the active pause request, or 0 if there is none."""
        return self._turn if time.monotonic() < self._turn_ends else 0

    def at(self, key: str) -> Stored | Skipped | None:
        """Return the latest entry for a key, or None."""
        return (self.desired.records.get if self._draft is None else self._draft.stored)(key)

    def claimants(self, name: str) -> tuple[str, ...]:
        """Return the keys of the records that claim a name, starting with the holder."""
        return (self.desired if self._draft is None else self._draft).claimants(name)

    async def in_force(self, revision: int, timeout: float) -> None:
        """Wait up to `timeout` seconds until the write at `revision` is applied locally."""
        if self.desired.revision >= revision:
            return
        waiting = asyncio.get_running_loop().create_future()
        self._order += 1
        heapq.heappush(self._waiting, (revision, self._order, waiting))
        if self._awaited:
            self._flush_in(0)
        await asyncio.wait((waiting,), timeout=timeout)

    # ---- the `BucketSink` interface ----

    @property
    def known(self) -> tuple[str, int]:
        """The identity of the bucket, and the last processed revision."""
        return self._bucket, self._told

    @property
    def holds(self) -> int:
        """The number of records in the active state."""
        return len(self.desired.records)

    def begin(self, sweep: FullSync) -> None:
        self._flush()
        self._sweep = sweep
        if sweep.replace:
            self._draft = Draft(self.desired)
            self._revision = 0
            self._told = 0

    def take(self, entry: KeyValueEntry, *, swept: bool) -> None:
        if self._draft is None:
            self._draft = Draft(self.desired)
        self._revision = max(self._revision, entry.revision)
        if not swept:
            # The bucket dropped a superseded write, so its change is complete only once the later
            # writes arrive.
            self._partial |= entry.revision > self._told + 1
            self._told = entry.revision
            if entry.commit:
                self._turn = 0
            elif entry.key == TURN and not self.turn:
                self._turn = entry.revision
                self._turn_ends = time.monotonic() + TURN_SECONDS
        gone = entry.value is None and self._draft.stored(entry.key) is None
        if not self._draft.take(entry, self._sweep, swept=swept):
            return
        self._settling.note(1)
        if self.replaced:
            return  # applied all at once when the read ends
        if swept and entry.revision <= self._told and not gone:
            self.counters["missed_changes"] += 1
            self._log(logging.WARNING, "healed", "state: a full read found a missed change")
        if self._flushing is None:
            self._since = time.monotonic()
            self._flush_in(0 if self._awaited else GATHER)
        elif self._awaited:
            self._flush_in(0)

    async def end(self, sweep: FullSync) -> None:
        missed = []
        for number, (key, stored) in enumerate(self.desired.records.items(), 1):
            if sweep.missed(key, stored):
                missed.append(key)
            if number % SLICE == 0:
                await asyncio.sleep(PAUSE)
        if self._draft is None:
            self._draft = Draft(self.desired)
        for key in missed:
            self._draft.forget(key, sweep)
        if not sweep.replace:
            self.counters["missed_changes"] += len(missed)
        self._bucket = sweep.bucket
        # The last write may be a deletion that has expired.
        self._told = self._revision = max(self._revision, sweep.floor)
        self._sweep = None
        self._flush()
        memory.let_go(sweep.seen)

    def abandon(self) -> None:
        if self.replaced:
            self._draft = None
            self._bucket = self.desired.bucket
            self._revision = self.desired.revision
            self._told = self._revision
        self._sweep = None

    def caught_up(self) -> None:
        self._partial = self._partial and self.loaded
        self._flush()
        if not self.loaded:
            self.loaded = True
            memory.settle()
            self._on_loaded()

    # ---- applying collected changes ----

    @property
    def _awaited(self) -> bool:
        return bool(self._waiting) and self._waiting[0][0] <= self._revision

    def _flush_in(self, seconds: float) -> None:
        if self._flushing is not None:
            self._flushing.cancel()
        self._flushing = asyncio.get_running_loop().call_later(seconds, self._due)

    def _due(self) -> None:
        self._flushing = None
        late = time.monotonic() > self._since + MOST
        if self._behind() and not late and not self._awaited:
            self._flush_in(GATHER)
        else:
            self._flush()

    def _flush(self) -> None:
        """Apply the collected entries, unless they are part of an incomplete read."""
        if self._flushing is not None:
            self._flushing.cancel()
            self._flushing = None
        if self._draft is None or self.replaced:
            return
        # A full read can be ahead of the stream of writes, and may contain a partial batch.
        if (self._partial or self._told < self._revision) and self._behind():
            self._flush_in(GATHER)
            return
        draft = self._draft
        self._draft = None
        self._partial = False
        memory.let_go(draft.replaced)
        before = self.desired
        self.desired, difference = draft.done(self._revision, self._bucket)
        if self._revision < before.revision:
            lift = (before.generation // LIFT + 1) * LIFT
            self.desired = replace(self.desired, lift=max(lift, draft.lift))
        self.news.set()
        self.news.clear()
        self.counters["changes"] += bool(difference)
        # Also notify when only the generation changed, because callers may be waiting for it.
        if difference or self.desired.generation != before.generation:
            try:
                self._on_change(self.desired, difference)
            except Exception as error:
                self._log(logging.ERROR, "change", "state: failed to apply a change", error=error)
        while self._awaited:
            _, _, waiting = heapq.heappop(self._waiting)
            if not waiting.done():
                waiting.set_result(None)
