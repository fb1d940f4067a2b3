"""Runs `smartgw` with a wall clock that a test can step: `stepped_clock.py FILE ARGUMENT...`.

FILE holds the offset in seconds as a native 64-bit integer, and is mapped into memory. libfaketime
could do the same, but it makes every clock read and timed wait so slow that a gateway on a busy
machine falls behind on heartbeats.
"""

import mmap
import runpy
import sys
import time


def install(path: str) -> None:
    """Add the offset in a file to this process's wall clock."""
    with open(path, "rb") as file:
        offset = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)).cast("q")
    real_time = time.time
    real_time_ns = time.time_ns
    time.time = lambda: real_time() + offset[0]
    time.time_ns = lambda: real_time_ns() + offset[0] * 1_000_000_000


if __name__ == "__main__":
    install(sys.argv.pop(1))
    runpy.run_module("smartgw", run_name="__main__")
