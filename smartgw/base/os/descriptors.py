"""File descriptor limits for components outside the data path."""

import contextlib
import fcntl
import os
import resource

from smartgw.base.fair_share import auxiliary_limit

_TABLE_SIZE = 32_768
"""The number of descriptor table entries to preallocate, at 8 bytes each."""


def open_file_limit() -> int:
    """Return this process's open file limit (RLIMIT_NOFILE)."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def auxiliary_file_limit() -> int:
    """Return the descriptor limit for each auxiliary component, such as DNS over TCP."""
    return auxiliary_limit(open_file_limit())


def grow_table() -> None:
    """Make the kernel grow the file descriptor table up front.

    Linux pauses a multithreaded process for 10 ms or more whenever it doubles the table.
    """
    with contextlib.suppress(OSError), open(os.devnull, "rb") as file:
        os.close(fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, min(open_file_limit(), _TABLE_SIZE) - 1))
