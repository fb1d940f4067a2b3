"""File locks that show whether a process is running.

The kernel releases a lock when its holder exits, whereas a process ID can be reused. Unlike
flock(2), these locks can be tested without being taken, so a test never keeps a process from
starting.
"""

import fcntl
import os
import struct
from pathlib import Path
from typing import Final

_FLOCK: Final = struct.Struct("hhqqi")
_WHOLE_FILE: Final = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


def try_lock(descriptor: int) -> bool:
    """Lock a file that is open for writing. Returns False if it is already locked."""
    try:
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _WHOLE_FILE)
    except BlockingIOError:
        return False
    return True


def is_locked(path: Path) -> bool:
    """Return whether a file exists and is locked. Raises OSError."""
    try:
        # Opening a FIFO would otherwise block.
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return False
    try:
        holder = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK, _WHOLE_FILE))
    finally:
        os.close(descriptor)
    return bool(holder[0] != fcntl.F_UNLCK)
