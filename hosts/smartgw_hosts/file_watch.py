"""Detects file changes by polling file metadata."""

import os
from pathlib import Path


class FileWatch:
    """Detects when any of `paths` is edited, replaced or removed. Every call blocks on `stat`.

    Create the watch before the first read of the files, so that a change during that read is
    detected. Use either `changed` or `settled`, not both.
    """

    def __init__(self, *paths: Path) -> None:
        self._paths = paths
        self._seen = self._reported = [*map(_stamp, paths)]

    def changed(self) -> bool:
        """Return whether a file has changed since the previous call."""
        before = self._seen
        self._seen = [*map(_stamp, self._paths)]
        return self._seen != before

    def settled(self) -> bool:
        """Return True once per change, after the files have been stable for two calls.

        The delay keeps the caller from loading a file that is still being written.
        """
        if self.changed() or self._seen == self._reported:
            return False
        self._reported = self._seen
        return True


def _stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
