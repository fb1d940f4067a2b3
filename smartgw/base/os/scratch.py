"""Temporary directories that are removed when their process exits, or on the next start.

A killed process leaves its directory behind, possibly containing a token. Each directory has a lock
that the kernel releases when the process exits. Creating a directory removes its unlocked siblings.
"""

import contextlib
import fcntl
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Collection
from pathlib import Path
from types import TracebackType
from typing import Final

PREFIX: Final = "smartgw-run-"
ENDPOINT_FILE: Final = "endpoint"
"""The file from which CLI commands read the internal listener's address and the installation id."""
_LOCK: Final = "lock"
_MEMORY: Final = Path("/dev/shm")
_CREATION_GRACE_SECONDS: Final = 60.0
"""A directory that has no lock file after this long was abandoned while it was being created."""


class ScratchFolder(contextlib.AbstractContextManager["ScratchFolder"]):
    """A new private directory at `path`. Call `remove`, or use it as a context manager.

    `parent` defaults to the system's temporary directory. Raises OSError.
    """

    def __init__(self, parent: Path | None = None) -> None:
        parent_dir = parent or _temporary_directory()
        remove_abandoned(parent_dir)
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent_dir))
        temp_path = self.path / f"{_LOCK}.new"
        self._lock = os.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        # Acquire the lock before renaming, so that other processes never see it unlocked.
        temp_path.rename(self.path / _LOCK)

    def remove(self) -> None:
        """Remove the directory and its contents. Safe to call more than once."""
        if self._lock >= 0:
            shutil.rmtree(self.path, ignore_errors=True)
            os.close(self._lock)
            self._lock = -1

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.remove()


def runtime_directory() -> Path | None:
    """Return the systemd unit's own directory, which is in memory, or None if it has none."""
    first = os.environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    return Path(first) if first else None


def remove_abandoned(parent: Path) -> None:
    """Remove the directories in `parent` whose processes have exited."""
    for path in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            status = path.lstat()
            if status.st_uid == os.geteuid() and _is_abandoned(path, status.st_mtime):
                shutil.rmtree(path, ignore_errors=True)


def folders_in_use(users: Collection[int]) -> list[Path]:
    """Return the private directories of these users' running processes."""
    folders = []
    for path in _temporary_directory().glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            status = path.lstat()
            private = stat.S_ISDIR(status.st_mode) and not status.st_mode & 0o077
            if private and status.st_uid in users and not _is_abandoned(path, status.st_mtime):
                folders.append(path)
    return folders


def _temporary_directory() -> Path:
    try:
        return Path(tempfile.gettempdir())
    except FileNotFoundError:  # all candidates are full
        return _MEMORY


def _is_abandoned(path: Path, mtime: float) -> bool:
    try:
        lock = os.open(path / _LOCK, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    except FileNotFoundError:
        return time.time() > mtime + _CREATION_GRACE_SECONDS
    try:
        # Take a shared lock, so that two concurrent checks do not mistake each other for the owner.
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    finally:
        os.close(lock)
    return True
