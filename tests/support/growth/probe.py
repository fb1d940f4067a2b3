"""Runs a `smartgw` command, and reports the memory of its process on a Unix socket.

Usage: python -m tests.support.growth.probe SOCKET COMMAND...
"""

import asyncio
import contextlib
import ctypes
import gc
import json
import logging
import os
import runpy
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

WORKER_SUFFIX = "-worker"
"""Follows SOCKET in the path on which a gateway's worker reports."""
_TYPICAL_BLOCK_BYTES = 80


class Usage(NamedTuple):
    """The memory of a process with empty caches, or the difference between two readings.

    Unlike the resident size, these figures fall as soon as memory is freed.

    Attributes:
        blocks: Python's allocations, which is about the number of objects.
        heap_bytes: What malloc has handed out, for large objects and for libraries such as OpenSSL.
        garbage: The objects so far that only the garbage collector could free.
        cached_bytes: What emptying the caches has freed so far.
        counted_bytes: What the caches had counted toward their bounds for that.
    """

    blocks: int
    heap_bytes: int
    garbage: int = 0
    cached_bytes: int = 0
    counted_bytes: int = 0

    def since(self, earlier: Usage) -> Usage:
        """Return the growth since an earlier reading."""
        return Usage(*(now - then for now, then in zip(self, earlier, strict=True)))

    @property
    def total_bytes(self) -> int:
        """An estimate that includes small objects, which Python does not get from malloc."""
        return self.heap_bytes + self.blocks * _TYPICAL_BLOCK_BYTES


def read_usage(path: Path) -> Usage:
    """Return the usage of the process whose probe listens at `path`."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        with connection.makefile("rb") as stream:
            return Usage(*json.load(stream))


class _HeapInfo(ctypes.Structure):
    """The result of mallinfo2(3)."""

    _fields_ = (
        ("before", ctypes.c_size_t * 4),
        ("hblkhd", ctypes.c_size_t),
        ("between", ctypes.c_size_t * 2),
        ("uordblks", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    )


def _allocated() -> Usage:
    mallinfo = ctypes.pythonapi.mallinfo2
    mallinfo.restype = _HeapInfo
    heap = mallinfo()
    return Usage(blocks=sys.getallocatedblocks(), heap_bytes=heap.uordblks + heap.hblkhd)


def _empty_caches() -> int:
    """Empty the caches that have a bound in bytes, and return the bytes that they had counted."""
    from smartgw_hosts.cache import _BUDGET

    caches = list(_BUDGET._caches.values())
    counted = sum(each.size for each in caches)
    for each in caches:
        each.clear()
    return counted


class _Probe:
    """Measures a process that has started. Its event loop is between callbacks for each reading."""

    def __init__(self) -> None:
        gc.unfreeze()  # The collector does not list the objects that were frozen at startup.
        objects = gc.get_objects()
        self._access_logs: list[Any] = [o for o in objects if type(o).__name__ == "AccessLog"]
        self._histories: list[Any] = [o for o in objects if type(o).__name__ == "RecentRequestLog"]
        loops = (o for o in objects if issubclass(type(o), asyncio.AbstractEventLoop))
        self.loop = next(loop for loop in loops if loop.is_running())
        gc.freeze()  # This keeps each collection short.
        self._cached_bytes = 0
        self._counted_bytes = 0

    async def measure(self) -> Usage:
        self._forget_requests()
        gc.collect()
        with_caches = _allocated()
        self._counted_bytes += _empty_caches()
        usage = _allocated()
        self._cached_bytes += with_caches.since(usage).total_bytes
        return usage._replace(
            garbage=sum(generation["collected"] for generation in gc.get_stats()),
            cached_bytes=self._cached_bytes,
            counted_bytes=self._counted_bytes,
        )

    def _forget_requests(self) -> None:
        """Write the access log, and empty the history, which holds 1,000 requests of each kind."""
        for log in self._access_logs:
            while log._entries:
                log._flush_slice()
            log.take_traffic()
            while log._writer and log._writer.done_bytes < log._writer.queued_bytes:
                time.sleep(0.001)
        for history in self._histories:
            history._failures = {}
            history._successes = {}


def _report(listener: socket.socket) -> None:
    probe = None
    while True:
        connection, _ = listener.accept()
        probe = probe or _Probe()
        usage = asyncio.run_coroutine_threadsafe(probe.measure(), probe.loop).result()
        with connection, contextlib.suppress(BrokenPipeError):  # The test may have timed out.
            connection.sendall(json.dumps(usage).encode())


def _listen(path: str) -> None:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    threading.Thread(target=_report, args=(listener,), daemon=True).start()


def _main() -> None:
    path = sys.argv.pop(1)
    start_logging = logging.basicConfig
    pid = os.getpid()

    def start_logging_and_probe(**options: Any) -> None:
        start_logging(**options)
        _listen(path if os.getpid() == pid else path + WORKER_SUFFIX)

    # Each process starts to log once, and a gateway does so only after it has forked its worker.
    logging.basicConfig = start_logging_and_probe  # type: ignore[assignment]
    runpy.run_module("smartgw", run_name="__main__")


if __name__ == "__main__":
    _main()
