"""Measures how long a worker's event loop is kept from its timers.

A stall is the time between two turns of a short timer, or the CPU time that the process has used
meanwhile if that is less, so that waiting for a busy core does not count. The gateway loads
`SOURCE` as `sitecustomize`, which works with any version, and shares the result through a file.
"""

import mmap
import os
import signal
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_SIGNAL = signal.SIGRTMIN + 3
_WANTED, _RUNNING, _LONGEST = 0, 1, 8
"""Offsets in the shared file."""
_SIZE = 16
_TIMEOUT = 120.0

SOURCE = f"""
import sys

if {{"serve", "worker"}} & {{*sys.orig_argv}}:
    import asyncio, mmap, os, signal, struct, time

    with open(os.path.join(os.path.dirname(__file__), "stall"), "r+b") as file:
        shared = mmap.mmap(file.fileno(), {_SIZE})

    def tick(loop, cpu_before, wall_before):
        cpu, wall = time.process_time(), time.perf_counter()
        stall = min(cpu - cpu_before, wall - wall_before)
        if stall > struct.unpack_from("d", shared, {_LONGEST})[0]:
            struct.pack_into("d", shared, {_LONGEST}, stall)
        shared[{_RUNNING}] = is_wanted = shared[{_WANTED}]
        if is_wanted:
            loop.call_later(0.005, tick, loop, cpu, wall)

    def start(*_):
        loop = asyncio.get_running_loop()
        loop.call_soon_threadsafe(tick, loop, time.process_time(), time.perf_counter())

    signal.signal({int(_SIGNAL)}, start)
"""


class StallMeter:
    """The benchmark's side of the meter. Put `folder` on the gateway's PYTHONPATH."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(SOURCE)
        (folder / "stall").write_bytes(bytes(_SIZE))
        self.folder = folder
        with (folder / "stall").open("r+b") as file:
            self._shared = mmap.mmap(file.fileno(), _SIZE)

    @contextmanager
    def running(self, worker_pid: int) -> Iterator[None]:
        """Run the timer in a worker whose event loop has started. The timer itself costs CPU."""
        self._shared[_WANTED] = 1
        self._shared[_RUNNING] = 0
        os.kill(worker_pid, _SIGNAL)
        self._wait_for(1)
        self.take()
        try:
            yield
        finally:
            self._shared[_WANTED] = 0
        self._wait_for(0)

    def take(self) -> float:
        """Return the longest stall since the last call, in seconds."""
        if self._shared[_WANTED]:
            self._shared[_RUNNING] = 0
            self._wait_for(1)  # a stall is recorded only when it ends
        (longest,) = struct.unpack_from("d", self._shared, _LONGEST)
        struct.pack_into("d", self._shared, _LONGEST, 0.0)
        return float(longest)

    def _wait_for(self, is_running: int) -> None:
        deadline = time.monotonic() + _TIMEOUT
        while self._shared[_RUNNING] != is_running:
            if time.monotonic() > deadline:
                raise TimeoutError("the gateway's event loop does not run the stall meter")
            time.sleep(0.001)
