"""Temporary folders that are removed with their process, or by the next start.

A killed process leaves its folder behind, possibly with a token. Each folder has a lock, which the
kernel releases with the process. A new folder removes the unlocked ones beside it.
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
"""Tells commands the address of a gateway's internal listener, and the id of its installation."""
_LOCK: Final = "lock"
_MAKING_SECONDS: Final = 60.0
"""A folder without a lock is younger than this, or its process was killed while it made it."""


class ScratchFolder(contextlib.AbstractContextManager["ScratchFolder"]):
    """A new private folder at `path`. Call `remove`, or use it in a `with` statement.

    `parent` is the system's temporary folder by default. Raises OSError.
    """

    def __init__(self, parent: Path | None = None) -> None:
        beside = parent or Path(tempfile.gettempdir())
        remove_left(beside)
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=beside))
        fresh = self.path / f"{_LOCK}.new"
        self._lock = os.open(fresh, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        # Held before it has the name by which others find it.
        fresh.rename(self.path / _LOCK)

    def remove(self) -> None:
        """Remove the folder and its content. Further calls do nothing."""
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


def remove_left(parent: Path) -> None:
    """Remove the folders in `parent` whose processes have ended."""
    for path in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            status = path.lstat()
            if status.st_uid == os.geteuid() and _is_left(path, status.st_mtime):
                shutil.rmtree(path, ignore_errors=True)


def folders_in_use(users: Collection[int]) -> list[Path]:
    """Return the private folders of the running processes of these users."""
    found = []
    for path in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            status = path.lstat()
            private = stat.S_ISDIR(status.st_mode) and not status.st_mode & 0o077
            if private and status.st_uid in users and not _is_left(path, status.st_mtime):
                found.append(path)
    return found


def _is_left(path: Path, changed: float) -> bool:
    try:
        lock = os.open(path / _LOCK, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    except FileNotFoundError:
        return time.time() > changed + _MAKING_SECONDS
    try:
        # Shared, so that two concurrent checks do not mistake each other for the owner.
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    finally:
        os.close(lock)
    return True


def write_private(path: Path, text: str) -> None:
    """Write a file atomically that only its owner can read. Raises OSError."""
    # One name for all: what a kill leaves there, the next write takes away.
    fresh = path.with_name(f"{path.name}.new")
    fresh.unlink(missing_ok=True)
    descriptor = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
    os.replace(fresh, path)
