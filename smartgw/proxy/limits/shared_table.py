"""Sliding windows in memory that all processes of one gateway share.

The table is a fixed-size hash table in front of Redis. A key for which it has no room is counted in
Redis, so a flood of callers costs speed but never accuracy.

Each bucket has a POSIX record lock, which the kernel releases when its holder dies. Every write is
one aligned 64-bit word and leaves the table valid, so a process may be killed at any point. Times
are microseconds of the monotonic clock, which is the same in all processes.
"""

import fcntl
import hashlib
import mmap
import os
import time
from collections.abc import Callable
from typing import Final

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.window import NEVER
from smartgw_hosts.cache import MIB, Cache

Key = tuple[str, str, str]
type Usage = tuple[int, int, int]
"""`(wait, used, reset)`, as computed by `Window`. `wait` may also be `SPILLED` or `LOCKED`."""

SPILLED: Final = -3
"""The wait value for a key that must be counted in Redis."""
LOCKED: Final = -4
"""The wait value if another process holds the key's lock. Nothing was charged."""

LAYOUT: Final = 1
"""Increase this when the layout changes, because an upgraded gateway inherits the table."""
BUCKETS: Final = 1_024
WAYS: Final = 16
"""Windows per bucket."""
_WINDOWS: Final = BUCKETS * WAYS
_SPILL_SLOTS: Final = BUCKETS * 64
_RING: Final = 256
"""Entries per window: one for each of up to 241 cells, the last expired one, and spare ones."""

# The table is an array of words. It starts with a header:
_FINGERPRINT: Final = 0
_HASH_KEY: Final = 1  # two words
_MODE: Final = 3
_SETTLED_AT: Final = 4
# For each window: the hash of its key, a time at which it is empty, and its ring's `head` and
# `tail` in one word.
_TAGS: Final = 8
_EMPTY_AT: Final = _TAGS + _WINDOWS
_POSITIONS: Final = _EMPTY_AT + _WINDOWS
# By hash, the time until which keys without a window here may have units in Redis.
_SPILLED_UNTIL: Final = _POSITIONS + _WINDOWS
# The rings. An entry holds the time of a cell's last charge and a running total of units. `head` is
# the last expired entry and `tail` is the newest, so the usage is the difference of their totals.
# Entries with the same position are adjacent, so that brief callers touch few pages.
_ENTRIES: Final = _SPILLED_UNTIL + _SPILL_SLOTS
_SIZE: Final = 8 * (_ENTRIES + 2 * _RING * _WINDOWS)

_UNDECIDED: Final = 0
_ALONE: Final = 1
_NOT_ALONE: Final = 2

_TRY_LOCK: Final = fcntl.LOCK_EX | fcntl.LOCK_NB
_UNLOCK: Final = fcntl.LOCK_UN
_LOCK_ATTEMPTS: Final = 4
"""A failed attempt takes about as long as a running process holds the lock."""
_lockf: Final = fcntl.lockf
_monotonic_ns: Final = time.monotonic_ns


def initialize(descriptor: int, fingerprint: bytes) -> None:
    """Turn an empty file into a table. `fingerprint` is 8 bytes for `has_fingerprint`."""
    os.ftruncate(descriptor, _SIZE)
    os.pwrite(descriptor, fingerprint, 8 * _FINGERPRINT)
    os.pwrite(descriptor, os.urandom(16), 8 * _HASH_KEY)


def has_fingerprint(descriptor: int, fingerprint: bytes) -> bool:
    """Return whether a file is a table that was initialized with this fingerprint."""
    return (
        os.fstat(descriptor).st_size == _SIZE
        and os.pread(descriptor, 8, 8 * _FINGERPRINT) == fingerprint
    )


def _entry(window: int, position: int) -> int:
    """Return the index of an entry's timestamp. The next word is its running total."""
    return _ENTRIES + 2 * (position * _WINDOWS + window)


class SharedTable:
    """One process's view of the table.

    Args:
        descriptor: A file prepared by `initialize`, which must stay open until `close`.
        clock: Returns the time in nanoseconds.
    """

    def __init__(
        self, descriptor: int, span: Span, clock: Callable[[], int] = _monotonic_ns
    ) -> None:
        self._descriptor = descriptor
        self._length = span.length
        self._cell = span.cell
        self._clock = clock
        self._memory = mmap.mmap(descriptor, _SIZE)
        self._words = memoryview(self._memory).cast("q")
        self._hash_key = os.pread(descriptor, 16, 8 * _HASH_KEY)
        self._tags: Cache[Key, int] = Cache(4 * MIB)
        self._opened_at = clock() // 1000

    def set_span(self, span: Span) -> None:
        """Change the length of the windows. Counting starts again, because tags depend on it."""
        self._length = span.length
        self._cell = span.cell
        self._tags.clear()

    def close(self) -> None:
        """Unmap the table."""
        self._words.release()
        self._memory.close()

    # ---- choosing between the table and Redis ----

    def set_alone(self, is_alone: bool) -> None:
        """Tell all processes whether this gateway is the only one in its cluster.

        For one window after a change, requests count both here and in Redis, so that earlier
        requests are not forgotten. The first call takes effect at once.
        """
        mode = _ALONE if is_alone else _NOT_ALONE
        previous = self._words[_MODE]
        if previous != mode:
            if previous != _UNDECIDED:
                self._words[_SETTLED_AT] = self._now() + self._length + self._cell
            self._words[_MODE] = mode

    def restart_switch(self) -> None:
        """Apply both counts for a full window from now, if they have applied since opening."""
        if self._opened_at < self._words[_SETTLED_AT]:
            self._words[_SETTLED_AT] = self._now() + self._length + self._cell

    def is_active(self, now: int) -> bool:
        """Return whether requests count in the table."""
        return self._words[_MODE] == _ALONE or now < self._words[_SETTLED_AT]

    def is_switching(self, now: int) -> bool:
        """Return whether requests count both in the table and in Redis."""
        return now < self._words[_SETTLED_AT]

    # ---- counting ----

    def charge(self, key: Key, units: int, limit: int) -> Usage:
        """Charge units if they fit. This never blocks."""
        if not units:
            return self.peek(key, 0, limit)
        tag = self._tag(key)
        bucket = tag % BUCKETS
        if not self._try_lock(bucket):
            return LOCKED, 0, 0
        try:
            # Read the clock under the lock, so that a window's timestamps never decrease.
            return self._charge(tag, units, limit, self._now())
        finally:
            _lockf(self._descriptor, _UNLOCK, 1, bucket)

    def peek(self, key: Key, units: int, limit: int) -> Usage:
        """Return a key's usage and the wait for these units, without charging or locking."""
        tag = self._tag(key)
        now = self._now()
        window = self._find(tag)
        if window < 0:
            if now < self._words[_SPILLED_UNTIL + tag % _SPILL_SLOTS]:
                return SPILLED, 0, 0
            return NEVER if units > limit else 0, 0, 0
        head, tail = self._live_entries(window, now)
        return self._usage(window, head, tail, units, limit, now)

    def bucket_of(self, key: Key) -> int:
        """Return the number of the lock that guards a key."""
        return self._tag(key) % BUCKETS

    def count_callers(self) -> int:
        """Return the number of windows that are not empty."""
        now = self._now()
        count = 0
        for way in range(WAYS):
            start = _EMPTY_AT + way * BUCKETS
            times = self._words[start : start + BUCKETS].tolist()
            if not any(times):  # buckets fill in order, so the remaining ways are unused too
                break
            count += len([empty_at for empty_at in times if now < empty_at])
        return count

    def _now(self) -> int:
        return self._clock() // 1000

    def _tag(self, key: Key) -> int:
        """Return a positive hash. It is keyed, so that callers cannot choose their bucket."""
        tag = self._tags.entries.get(key, 0)
        if not tag:
            name = b"%d %b" % (self._length, " ".join(key).encode())
            digest = hashlib.blake2b(name, digest_size=8, key=self._hash_key)
            # 61 bits, because larger integers are slower when compiled.
            tag = (int.from_bytes(digest.digest(), "little") >> 3) or 1
            self._tags.put(key, tag, 100 + len(name))
        return tag

    def _try_lock(self, bucket: int) -> bool:
        for _ in range(_LOCK_ATTEMPTS):
            try:
                _lockf(self._descriptor, _TRY_LOCK, 1, bucket)
            except OSError:
                continue
            return True
        return False

    def _find(self, tag: int) -> int:
        """Return the number of a key's window, or -1."""
        window = tag % BUCKETS
        while window < _WINDOWS:
            found = self._words[_TAGS + window]
            if found == tag:
                return window
            if not found:
                break
            window += BUCKETS
        return -1

    def _claim(self, tag: int, now: int) -> int:
        """Assign an empty window to a key and return its number, or return -1 to use Redis."""
        words = self._words
        spill_slot = _SPILLED_UNTIL + tag % _SPILL_SLOTS
        if words[spill_slot] <= now:
            window = tag % BUCKETS
            while window < _WINDOWS:
                if words[_EMPTY_AT + window] <= now:
                    words[_POSITIONS + window] = 0
                    words[_TAGS + window] = tag
                    return window
                window += BUCKETS
        # The key must stay in Redis until its window there is empty.
        words[spill_slot] = now + self._length + self._cell + SECOND
        return -1

    def _charge(self, tag: int, units: int, limit: int, now: int) -> Usage:
        window = self._find(tag)
        if window < 0:
            window = self._claim(tag, now)
            if window < 0:
                return SPILLED, 0, 0
        words = self._words
        head, tail = self._live_entries(window, now)
        newest = _entry(window, tail)
        total = words[newest + 1] + units
        used = total - words[_entry(window, head) + 1]
        if used > limit:
            words[_POSITIONS + window] = head * _RING + tail
            return self._usage(window, head, tail, units, limit, now)
        if head == tail or words[newest] // self._cell != now // self._cell:
            tail = (tail + 1) % _RING
            newest = _entry(window, tail)
        # A new entry counts only after the last write. An existing one gets its later time first.
        words[_EMPTY_AT + window] = now + self._length
        words[newest] = now
        words[newest + 1] = total
        words[_POSITIONS + window] = head * _RING + tail
        return 0, used, words[_entry(window, (head + 1) % _RING)] + self._length - now

    def _live_entries(self, window: int, now: int) -> tuple[int, int]:
        """Return a window's `head` and `tail`, with `head` moved past the expired entries."""
        positions = self._words[_POSITIONS + window]
        head = positions // _RING
        tail = positions % _RING
        cutoff = now - self._length
        while head != tail and self._words[_entry(window, (head + 1) % _RING)] <= cutoff:
            head = (head + 1) % _RING
        return head, tail

    def _usage(self, window: int, head: int, tail: int, units: int, limit: int, now: int) -> Usage:
        words = self._words
        used = max(0, words[_entry(window, tail) + 1] - words[_entry(window, head) + 1])
        wait = 0
        if units > limit:
            wait = NEVER
        elif units and used + units > limit:
            wait = self._time_to_free(window, head, tail, used + units - limit, now)
        if not used:
            return wait, 0, 0
        # If the limit was lowered, more than the oldest entry must expire before a unit is free.
        excess = used + 1 - limit if used > limit > 0 else 1
        return wait, used, self._time_to_free(window, head, tail, excess, now)

    def _time_to_free(self, window: int, head: int, tail: int, units: int, now: int) -> int:
        """Return the time until this many of a window's units have expired."""
        words = self._words
        target = words[_entry(window, head) + 1] + units
        while head != tail and words[_entry(window, head) + 1] < target:
            head = (head + 1) % _RING
        return words[_entry(window, head)] + self._length - now
