"""Keeps the usage that a process could not store on disk, so that the next process stores it.

Each process has its own folder, and holds a lock on it. Another process therefore takes the files
over only after that process has ended, when they can no longer replace newer totals.
"""

import asyncio
import fcntl
import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from smartgw_hosts.files import make_directory, remove_file, write_atomic
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_SUFFIX: Final = ".usage"
_DISK_SECONDS: Final = 5.0
"""A stalled disk must hold up neither the storing of usage nor a shutdown."""

_log = logging.getLogger(__name__)


class UsageSpool:
    """The unstored parts of the usage, by key. Disk errors are logged, not raised.

    Args:
        folder: The folder that the processes of a gateway share.
        process_id: A name that no other process has had.
    """

    def __init__(self, folder: Path, process_id: str) -> None:
        self._folder = folder
        self._own_folder = folder / process_id
        self._lock: int | None = None
        self._hashes: dict[str, int | None] = {}
        """The hash of each value that this process has saved, or None if that is uncertain."""
        self._outdated: set[str] = set()
        """The keys whose files must go, or the next process would store them over newer totals."""
        self._thread = ThreadPoolExecutor(1, "usage spool")  # one, so that writes keep their order
        self._log = RateLimitedLogger(600.0, _log)

    async def save(self, values: Mapping[str, bytes]) -> None:
        """Save values of this process, replacing their earlier versions."""
        unsaved = {
            key: value for key, value in values.items() if self._hashes.get(key) != hash(value)
        }
        if not unsaved:
            return
        self._hashes |= dict.fromkeys(unsaved)
        if await self._on_disk(lambda: self._write(unsaved)):
            self._hashes |= {key: hash(value) for key, value in unsaved.items()}
            self._outdated.difference_update(unsaved)

    async def discard(self, keys: Iterable[str]) -> None:
        """Delete saved values of this process, because they or newer ones have been stored."""
        saved = [key for key in keys if key in self._hashes]
        for key in saved:
            del self._hashes[key]
        if saved:
            self._outdated.update(saved)
            await self._remove_outdated()

    async def replay(self, store: Callable[[str, bytes], Awaitable[None]]) -> None:
        """Pass what ended processes have left to `store`, until it raises an error.

        Call this regularly, because it also repeats a `discard` that has failed.
        """
        await self._remove_outdated()
        for file in await self._on_disk(self._left_behind) or ():
            if (value := await self._on_disk(file.read_bytes)) is not None:
                await store(file.name.removesuffix(_SUFFIX), value)
                await self._on_disk(partial(_remove_with_folder, file))

    async def close(self) -> None:
        """Leave the saved values to the next process."""
        await self._remove_outdated()
        if self._lock is not None:
            await self._on_disk(self._unlock)
        self._thread.shutdown(wait=False)

    async def _remove_outdated(self) -> None:
        if not (keys := tuple(self._outdated)):
            return
        if await self._on_disk(lambda: self._remove(keys)):
            self._outdated.difference_update(keys)

    async def _on_disk[T](self, work: Callable[[], T]) -> T | None:
        """Return the result of blocking work, or None if it has failed."""
        try:
            async with asyncio.timeout(_DISK_SECONDS):
                return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except OSError as error:
            reason = str(error) or "timed out"
            self._log(logging.WARNING, "disk", f"usage: cannot use {self._folder}: {reason}")
            return None

    # ---- in the thread ----

    def _write(self, values: Mapping[str, bytes]) -> bool:
        if self._lock is None:
            make_directory(self._own_folder)
            self._lock = _lock_folder(self._own_folder)
        for key, value in values.items():
            write_atomic(self._own_folder / f"{key}{_SUFFIX}", value)
        return True

    def _remove(self, keys: Iterable[str]) -> bool:
        for key in keys:
            remove_file(self._own_folder / f"{key}{_SUFFIX}")
        return True

    def _left_behind(self) -> list[Path]:
        files: list[Path] = []
        for folder in self._folder.glob("*/"):
            with suppress(BlockingIOError, FileNotFoundError):
                os.close(_lock_folder(folder))
                files += sorted(folder.glob(f"*{_SUFFIX}"))
        return files

    def _unlock(self) -> None:
        if self._lock is not None:
            with suppress(OSError):  # it is not empty
                self._own_folder.rmdir()
            os.close(self._lock)
            self._lock = None


def _remove_with_folder(file: Path) -> None:
    """Delete a file, and its folder if that is then empty."""
    remove_file(file)
    with suppress(OSError):
        file.parent.rmdir()


def _lock_folder(folder: Path) -> int:
    """Return a descriptor that holds the lock. Raises BlockingIOError if another one does."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
