"""The limits on file descriptors outside the data path."""

import contextlib
import fcntl
import os
import resource

from smartgw.base.fair_share import auxiliary_limit

_TABLE = 32_768
"""Descriptors that the kernel has room for from the start, at 8 bytes each."""


def allowed() -> int:
    """Return the limit of open files of this process (RLIMIT_NOFILE)."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def auxiliary() -> int:
    """Return the limit for each other part, such as the internal listener, DNS over TCP and
    lookups.
    """
    return auxiliary_limit(allowed())


def grow_table() -> None:
    """Have the kernel enlarge its table of descriptors now.

    Linux stops a process with threads for 10 ms or more whenever it doubles that table.
    """
    with contextlib.suppress(OSError), open(os.devnull, "rb") as file:
        os.close(fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, min(allowed(), _TABLE) - 1))
