"""Measures memory and configures the allocator (Linux, glibc)."""

import asyncio
import contextlib
import ctypes
import functools
import gc
import os
import re
import resource
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from smartgw.base.os import descriptors

_STATM = Path("/proc/self/statm")
_SOCKET_BYTES = re.compile(rb"^sock (\d+)$", re.MULTILINE)

# mallopt(3) options. By default, glibc trims the heap after each large body and faults the pages
# back in for the next, which doubles the CPU cost of 64 KiB responses.
_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -2, -3, -8
_ALLOCATOR = {
    _M_TRIM_THRESHOLD: 32 << 20,
    _M_TOP_PAD: 1 << 20,
    _M_MMAP_THRESHOLD: 4 << 20,
    # Each per-thread arena reserves 64 MiB, with no benefit for a single event loop.
    _M_ARENA_MAX: 1,
}
# Reference counting frees what a request allocates, so the collector can run rarely.
_GC_THRESHOLD = 20_000
# The event loop waits this long for a busy thread after each of its system calls. With the default
# of 5 ms, one turn with 40 calls would take 0.2 s.
_SWITCH_SECONDS = 0.0005
_FREE_BATCH_SIZE, _FREE_PAUSE_SECONDS = 32, 0.002
_BULK_CHANGE_ENTRIES, _BULK_CHANGE_SECONDS = 1_000, 2.0
_GROWTH_ENTRIES, _GROWTH_OBJECTS = 2_000, 4_000
_CHECK_SECONDS = 300.0
_TRIM_SECONDS, _COLLECT_SECONDS = 0.5, 10.0


def use_one_arena() -> None:
    """Make all threads share one heap. Threads that have already started keep their own."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def tune_for_bulk_command() -> None:
    """Keep the peak low in a command that loads many records and frees large buffers."""
    use_one_arena()
    with contextlib.suppress(OSError, AttributeError):
        # By default, this threshold grows with the first large buffer, and later ones stay mapped.
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 1 << 20)
    gc.set_threshold(_GC_THRESHOLD, 20, 50)


def tune_for_traffic() -> None:
    """Tune the allocator, descriptor table, GIL and garbage collector for serving requests.

    Call this once after startup.
    """
    with contextlib.suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        for option, value in _ALLOCATOR.items():
            libc.mallopt(option, value)
    descriptors.grow_table()
    sys.setswitchinterval(_SWITCH_SECONDS)
    # A start that has disabled the collector has made too little garbage to search 0.1 s for it.
    if gc.isenabled():
        gc.collect()
    gc.freeze()
    gc.set_threshold(_GC_THRESHOLD, 20, 50)
    gc.enable()


def collect_old_garbage_early() -> None:
    """Keep the peak low in a small process whose garbage has often survived a collection.

    A connection attempt that times out leaves cycles, which would pile up to 400,000 objects.
    """
    gc.set_threshold(_GC_THRESHOLD, 0, 0)


@contextlib.contextmanager
def loading() -> Iterator[None]:
    """Suspend garbage collection while loading data that stays, and then exclude that data."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def freeze_heap() -> None:
    """Exclude all existing objects from garbage collection, after loading a large table."""
    gc.freeze()


def freeze_growth() -> None:
    """Exclude new objects from garbage collection if there are many, while that is still quick.

    Call this regularly while building a table with an entry for each customer. Otherwise, one
    collection visits up to 400,000 new objects, which takes 0.3 s.
    """
    new_objects, collections, _ = gc.get_count()
    if collections or new_objects > _GROWTH_OBJECTS:
        gc.collect(1)
        gc.freeze()


class BulkChangeFreezer:
    """Excludes a table from garbage collection during bulk changes.

    Otherwise a collection takes 30 ms for a table of a million names. Objects are frozen only
    during bulk changes, because any garbage that exists at that moment is never freed.
    """

    __slots__ = ("_count", "_since")

    def __init__(self) -> None:
        self._count = 0
        self._since = 0.0

    def record(self, entries: int) -> None:
        """Record the number of changed entries."""
        self._count += entries
        if self._count >= _BULK_CHANGE_ENTRIES:
            now = time.monotonic()
            if now - self._since < _BULK_CHANGE_SECONDS:
                freeze_heap()
            self._count = 0
            self._since = now


class RebuildFreezer:
    """Excludes a table from garbage collection while it is built incrementally.

    Otherwise a collection takes 0.4 s for 130,000 new apps. Hosts can trigger any number of
    rebuilds, and each freezes some garbage too, so a full collection runs whenever memory use has
    doubled.
    """

    __slots__ = ("_blocks", "_check_at", "_largest")

    def __init__(self, now: float) -> None:
        self._largest = self._blocks = 0
        self._check_at = now + _CHECK_SECONDS

    def record(self, entries: int, now: float, *, large_backlog: bool) -> None:
        """Record a build step. `entries` is the new table size, and `now` is monotonic."""
        if entries >= self._largest + _GROWTH_ENTRIES:
            self._largest = entries
            self._blocks = 0
            self._check_at = now + _CHECK_SECONDS
        elif not large_backlog:
            return
        if now >= self._check_at:
            self._check_at = now + _CHECK_SECONDS
            if self._blocks and sys.getallocatedblocks() > 2 * self._blocks:
                gc.unfreeze()
                gc.collect()
                self._blocks = 0
            self._blocks = self._blocks or sys.getallocatedblocks()
        freeze_heap()


def free_incrementally(objects: list[object]) -> None:
    """Free objects incrementally, because freeing a large table at once blocks the event loop."""
    if len(objects) > _FREE_BATCH_SIZE:
        asyncio.get_running_loop().call_later(_FREE_PAUSE_SECONDS, _free_batch, objects)


def _free_batch(objects: list[object]) -> None:
    for _ in range(min(_FREE_BATCH_SIZE, len(objects))):
        objects.pop()
    if objects:
        asyncio.get_running_loop().call_later(_FREE_PAUSE_SECONDS, _free_batch, objects)


class MemoryReclaimer:
    """Returns memory to the operating system under memory pressure.

    It also runs the garbage collector, which is normally triggered by allocations and would never
    run while the gateway rejects all connections.
    """

    __slots__ = ("_collect_at", "_trim_at")

    def __init__(self) -> None:
        self._collect_at = self._trim_at = 0.0

    def step(self, now: float) -> None:
        """Collect garbage and trim the heap if either is due. `now` is monotonic."""
        if now >= self._collect_at:
            self._collect_at = now + _COLLECT_SECONDS
            gc.collect()
        if now >= self._trim_at:
            self._trim_at = now + _TRIM_SECONDS
            trim_heap()


def trim_heap() -> None:
    """Return freed memory to the operating system."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def resident() -> int:
    """Return the resident size of the process in bytes."""
    return _pages()[1] * resource.getpagesize()


def address_space_limit() -> int | None:
    """Return the resident size at which the process would reach a resource limit, if it has one."""
    return min((max(1, resident() + left) for left in _mappable_bytes()), default=None)


def used(limit: int) -> int:
    """Return how many bytes of `limit` are no longer available.

    This exceeds the resident size if address space runs out first. Address space includes pages
    that are not resident, such as new thread stacks and pages that the kernel has reclaimed.
    """
    return max([resident(), *(limit - left - _free_heap() for left in _mappable_bytes())])


def socket_buffers(statistics: Path) -> int:
    """Return the bytes in a cgroup's socket buffers, given its `memory.stat`, or 0 if unknown."""
    try:
        found = _SOCKET_BYTES.search(os.pread(_open(statistics, os.getpid()), 4_096, 0))
    except OSError:
        return 0
    return int(found[1]) if found else 0


class _HeapInfo(ctypes.Structure):
    """The result of mallinfo(3)."""

    _fields_ = (
        ("other", ctypes.c_uint * 8),
        ("fordblks", ctypes.c_uint),
        ("keepcost", ctypes.c_uint),
    )


def _free_heap() -> int:
    """Return the freed bytes that glibc keeps mapped for reuse, or 0 with another C library."""
    try:
        mallinfo = ctypes.pythonapi.mallinfo
    except AttributeError:
        return 0
    mallinfo.restype = _HeapInfo
    return int(mallinfo().fordblks)


def _mappable_bytes() -> Iterator[int]:
    """Yield how many more bytes can be mapped under each resource limit that is set."""
    for kind, column in ((resource.RLIMIT_AS, 0), (resource.RLIMIT_DATA, 5)):
        value = resource.getrlimit(kind)[0]
        if value != resource.RLIM_INFINITY:
            yield value - _pages()[column] * resource.getpagesize()


def _pages() -> list[int]:
    """Return the page counts in /proc/self/statm: size, resident, shared, text, lib,
    data, dirty.
    """
    return [int(word) for word in os.pread(_open(_STATM, os.getpid()), 256, 0).split()]


@functools.cache
def _open(path: Path, _pid: int) -> int:
    """Open a file once in each process, so that it can be read while no descriptor is free."""
    return os.open(path, os.O_RDONLY)
