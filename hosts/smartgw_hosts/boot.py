"""Generates the boot number, which increases each time a host starts."""

import contextlib
import logging
import time
from pathlib import Path

from smartgw_hosts.files import write_atomic

_log = logging.getLogger(__name__)
_last_boot = 0


def last_boot(boot_file: Path | None) -> int:
    """Return the highest boot number seen by this process or stored in the file, or 0."""
    if boot_file is not None:
        with contextlib.suppress(OSError, ValueError):
            return max(_last_boot, int(boot_file.read_text()))
    return _last_boot


def next_boot(boot_file: Path | None) -> int:
    """Return a new boot number: Unix milliseconds, forced to increase."""
    global _last_boot
    previous = last_boot(boot_file)
    _last_boot = max(time.time_ns() // 1_000_000, previous + 1)
    if boot_file is not None:
        try:
            write_atomic(boot_file, f"{_last_boot}\n")
        except OSError as error:
            _log.warning("failed to save the boot id to %s: %s", boot_file, error)
    return _last_boot
