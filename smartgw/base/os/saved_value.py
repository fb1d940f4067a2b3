"""A value that a gateway keeps in a file, so that the next process can start from it."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from smartgw.base.os import disk
from smartgw_hosts.files import remove_file, write_atomic

_FIRST_RETRY_SECONDS: Final = 1.0
_MAX_RETRY_SECONDS: Final = 60.0
_FLUSH_SECONDS: Final = 1.0

_log = logging.getLogger(__name__)


class SavedValue[T]:
    """Keeps the latest value in a file. A full or stalled disk never raises or blocks.

    A failed write leaves the previous file intact, is logged once, and is repeated with the latest
    value until it succeeds. A missing file counts as `default`, and so does a damaged one.

    Args:
        path: The file, or None to save nothing.
        description: What the log calls the value, such as "the DNS pool".
        encode: Returns the file's content, or None to delete the file. It runs in a thread, so a
            value must not be modified after it has been passed to `save`.
        sync: Whether a write must survive a power loss.

    Attributes:
        value: The value that was last loaded or passed to `save`.
    """

    def __init__(
        self,
        path: Path | None,
        description: str,
        *,
        default: T,
        decode: Callable[[bytes], T],
        encode: Callable[[T], bytes | str | None],
        sync: bool = True,
    ) -> None:
        self.value = default
        self._path = path
        self._description = description
        self._decode = decode
        self._encode = encode
        self._sync = sync
        self._is_unsaved = False
        self._is_closed = False
        self._writing: asyncio.Future[None] | None = None
        self._retry: asyncio.TimerHandle | None = None
        self._retry_seconds = 0.0
        """The wait after the last write, or 0 if that write succeeded."""
        self._deferred: tuple[asyncio.TimerHandle, Callable[[], T]] | None = None
        self._collected_at = float("-inf")

    def load(self) -> T:
        """Read the file, and return the value. Call this at startup or in a thread."""
        if self._path is not None:
            try:
                self.value = self._decode(self._path.read_bytes())
            except FileNotFoundError:
                pass
            except Exception as error:  # a damaged file can make a decoder raise anything
                reason = str(error).partition("\n")[0]
                _log.warning("ignoring %s in %s: %s", self._description, self._path, reason)
        return self.value

    def save(self, value: T) -> None:
        """Start writing a value, unless it is unchanged."""
        self._is_closed = False
        if value != self.value:
            self.value = value
            self._is_unsaved = True
            self._start_write()

    def save_soon(self, collect: Callable[[], T], *, interval: float) -> None:
        """Save a value that changes often, collecting it at most once in `interval` seconds."""
        if self._path is not None and self._deferred is None:
            delay = max(0.0, self._collected_at + interval - time.monotonic())
            self._deferred = asyncio.get_running_loop().call_later(delay, self._collect), collect

    async def flush(self, seconds: float | None = _FLUSH_SECONDS) -> None:
        """Write what is unsaved, and wait up to `seconds` for the attempt to end."""
        self._collect()
        self._start_write()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self._writing is not None:
                    await asyncio.wait([self._writing])

    async def close(self, seconds: float | None = _FLUSH_SECONDS) -> None:
        """Flush, and stop repeating a failed write, which could replace the next process's file."""
        await self.flush(seconds)
        self._is_closed = True

    def _collect(self) -> None:
        if self._deferred is not None:
            timer, collect = self._deferred
            timer.cancel()
            self._deferred = None
            self._collected_at = time.monotonic()
            self.save(collect())

    def _start_write(self) -> None:
        if self._path is None or self._writing or self._is_closed or not self._is_unsaved:
            return
        if self._retry is not None:
            self._retry.cancel()
        self._is_unsaved = False
        try:
            self._writing = disk.start(self._write, self._path, self.value)
        except RuntimeError as error:  # a process that is out of memory cannot start a thread
            self._retry_later(error)
        else:
            self._writing.add_done_callback(self._finish_write)

    def _write(self, path: Path, value: T) -> None:
        if (content := self._encode(value)) is None:
            remove_file(path)
        else:
            write_atomic(path, content, sync=self._sync)

    def _finish_write(self, writing: asyncio.Future[None]) -> None:
        self._writing = None
        if (error := writing.exception()) is not None:
            self._retry_later(error)
            return
        if self._retry_seconds:
            _log.info("saved %s in %s again", self._description, self._path)
            self._retry_seconds = 0.0
        self._start_write()

    def _retry_later(self, error: BaseException) -> None:
        if not self._retry_seconds:
            reason = error.strerror if isinstance(error, OSError) else repr(error)
            _log.warning("cannot save %s in %s: %s", self._description, self._path, reason)
        self._is_unsaved = True
        self._retry_seconds = (
            min(2 * self._retry_seconds, _MAX_RETRY_SECONDS) or _FIRST_RETRY_SECONDS
        )
        self._retry = asyncio.get_running_loop().call_later(self._retry_seconds, self._start_write)
