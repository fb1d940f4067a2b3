"""A log that is kept by age, in one file for each day."""

import errno
import logging
import os
import shutil
from datetime import date, timedelta
from pathlib import Path
from typing import Final

_SUFFIX: Final = ".jsonl"
_PATTERN: Final = f"[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]{_SUFFIX}"
_MAX_DISK_SHARE: Final = 0.05

_log = logging.getLogger(__name__)


class DailyLog:
    """Names the files of a log, and deletes those that are older than `days`. It blocks.

    So that a flood cannot fill the disk, the oldest days go earlier if the files would exceed
    `max_bytes` or a twentieth of the disk.
    """

    def __init__(self, folder: Path, *, days: int, max_bytes: int) -> None:
        self.folder = folder
        self._days = days
        self._max_bytes = max_bytes
        self._checked_on: date | None = None
        self._free_bytes = 0

    def reserve(self, size: int, today: date) -> Path:
        """Make room for a line, and return the file to append it to. Raises OSError."""
        self.folder.mkdir(mode=0o750, parents=True, exist_ok=True)
        path = self._file_of(today)
        if today != self._checked_on or size > self._free_bytes:
            self._delete_old_files(size, today)
            self._checked_on = today
        if size > self._free_bytes:
            raise OSError(errno.EFBIG, f"{path.name} has reached the log's size limit")
        self._free_bytes -= size
        return path

    def _file_of(self, day: date) -> Path:
        return self.folder / f"{day.isoformat()}{_SUFFIX}"

    def _delete_old_files(self, needed: int, today: date) -> None:
        sizes = {path: os.path.getsize(path) for path in sorted(self.folder.glob(_PATTERN))}
        limit = min(self._max_bytes, int(shutil.disk_usage(self.folder).total * _MAX_DISK_SHARE))
        self._free_bytes = limit - sum(sizes.values())
        oldest_kept = self._file_of(today - timedelta(self._days))
        for path, size in sizes.items():
            if path >= oldest_kept:
                if self._free_bytes >= needed or path >= self._file_of(today):
                    break
                _log.warning(
                    "deleting %s early, because the log has reached %d MiB", path, limit >> 20
                )
            path.unlink(missing_ok=True)
            self._free_bytes += size
