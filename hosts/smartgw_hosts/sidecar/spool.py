"""Keeps a request body until the app reads it: in memory, or else in a temporary file."""

import logging
import shutil
import tempfile
from contextlib import suppress
from typing import IO, Final

from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

MAX_FILES: Final = 256
"""Each file takes a descriptor that a connection cannot have."""
_DISK_RESERVE_BYTES: Final = 32 << 20

_log_limited = RateLimitedLogger(60.0, logging.getLogger(__name__))


class SpoolSpace:
    """The room for a host's spools. Only received bytes count, as declaring a size is free.

    Attributes:
        free: bytes of memory.
        on_disk: the bytes in all `files`, which stay below `max_on_disk`.
    """

    def __init__(self, memory: int, max_on_disk: int) -> None:
        self.free = memory
        self.max_on_disk = max_on_disk
        self.on_disk = 0
        self.files = 0


class Spool:
    """A queue of bytes, whose start may be in a file. Call `close` to return its room.

    No spool holds more memory or disk space than it leaves free, so large ones leave room for
    smaller ones.
    """

    def __init__(self, space: SpoolSpace) -> None:
        self._space = space
        self._memory = bytearray()
        self._file: IO[bytes] | None = None
        self._written = 0
        self._read = 0

    @property
    def size(self) -> int:
        """The number of bytes that have not been read."""
        return self._written - self._read + len(self._memory)

    def append(self, payload: bytes) -> None:
        """Add bytes, whether or not there is room."""
        self._memory += payload
        self._space.free -= len(payload)

    def make_room(self) -> bool:
        """Move the bytes to a file if memory is short. Return whether more may be added."""
        space = self._space
        if self._file is None and len(self._memory) <= space.free:
            return True
        try:
            self._spill()
        except OSError as error:
            _log_limited(
                logging.WARNING,
                "upload_spill",
                f"cannot keep an upload in a temporary file ({error}), so it occupies the app "
                "while it arrives; if this repeats, set TMPDIR to a directory with more room",
            )
            return False
        return True

    def _spill(self) -> None:
        """Raises OSError, after which the spool still has all of its bytes."""
        space, size = self._space, len(self._memory)
        if self._written + size > space.max_on_disk - space.on_disk - size:
            raise OSError(f"other uploads have {space.on_disk >> 20} MiB of files")
        # The app may need this disk too.
        directory = tempfile.gettempdir()
        if shutil.disk_usage(directory).free < space.on_disk + size + _DISK_RESERVE_BYTES:
            raise OSError(f"{directory} is nearly full")
        if self._file is None:
            if space.files >= MAX_FILES:
                raise OSError(f"other uploads have {space.files} files")
            self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - `close` closes it
            space.files += 1
        while self._memory:
            written = self._file.write(self._memory)
            del self._memory[:written]
            self._written += written
            space.on_disk += written
            space.free += written

    def read(self, limit: int) -> bytes:
        """Remove and return up to `limit` bytes. Raises OSError."""
        if self._file is not None and self._read < self._written:
            self._file.seek(self._read)
            payload = self._file.read(min(limit, self._written - self._read))
            if not payload:
                raise OSError("the temporary file has been truncated")
            self._read += len(payload)
            return payload
        with memoryview(self._memory) as view:
            payload = bytes(view[:limit])
        del self._memory[:limit]
        self._space.free += len(payload)
        return payload

    def close(self) -> None:
        """Discard the bytes, and delete the file."""
        self._space.free += len(self._memory)
        self._space.on_disk -= self._written
        self._memory.clear()
        self._written = self._read = 0
        file, self._file = self._file, None
        if file is not None:
            self._space.files -= 1
            with suppress(OSError):  # a network file system may report a failed write only now
                file.close()
