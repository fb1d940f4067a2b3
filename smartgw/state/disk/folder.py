"""The directory for files that survive a restart.

Files are signed and replaced atomically. Invalid and outdated files are quarantined by renaming
them. Only one process writes at a time.
"""

import asyncio
import contextlib
import fcntl
import logging
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from smartgw.base.data_format import DATA_FORMAT, incompatible
from smartgw.base.os import disk
from smartgw.settings.keys import SEED
from smartgw.state import predecessor
from smartgw.state.disk.bundle import (
    BUNDLE,
    MAX_HEADER_BYTES,
    SAFE_INTEGERS,
    FileRejectReason,
    HighestSeen,
    SnapshotRefused,
    signer_of,
)
from smartgw_hosts import keyfile, system
from smartgw_hosts.files import write_atomic
from smartgw_hosts.keyfile import KeyFileError
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.system import sync_path
from smartgw_hosts.tasks import Tasks

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Stamp:
    """A file's origin: its cluster, its Unix time and a generation that grows with each write."""

    cluster: str
    generation: int
    time: float

    def to_json(self) -> dict[str, Any]:
        """Return the stamp as a JSON object."""
        return {"cluster": self.cluster, "generation": self.generation, "time": self.time}


def stamp_of(fields: Mapping[str, object]) -> Stamp:
    """Parse the stamp from a file's JSON header. Raises ValueError."""
    cluster, generation = fields.get("cluster"), fields.get("generation")
    time = fields.get("time")
    if not isinstance(cluster, str):
        raise ValueError("cluster: must be a string")
    if type(generation) is not int or generation not in SAFE_INTEGERS:
        raise ValueError("generation: must be an integer from 0 to 2**53 - 1")
    if type(time) is not int and type(time) is not float:
        raise ValueError("time: must be a number")
    return Stamp(cluster, generation, float(time))


def check_stamp(stamp: Stamp, cluster: str, seen: int) -> None:
    """Raise SnapshotRefused if a file belongs to another cluster or is older than `seen`.

    `seen` is the highest generation that has been written to this directory.
    """
    if stamp.cluster != cluster:
        raise SnapshotRefused(
            FileRejectReason.FOREIGN_CLUSTER, f"does not belong to cluster {cluster}"
        )
    if stamp.generation < seen:
        raise SnapshotRefused(
            FileRejectReason.ROLLED_BACK,
            f"generation {stamp.generation} is older than the already written generation {seen}",
        )


MAX_QUARANTINED_FILES: Final = 5
"""The number of rejected files to keep for diagnosis."""
_FIXES = {
    FileRejectReason.ROLLED_BACK: (
        "to roll back deliberately, first remove the file named {generation}"
    ),
    FileRejectReason.FOREIGN_KEY: (
        "files signed by a previous identity cannot be verified; this is expected after "
        "changing identity.seed_file or state.public_keys"
    ),
    FileRejectReason.FOREIGN_CLUSTER: "give each cluster its own state.dir",
    FileRejectReason.FOREIGN_SCOPE: "give each gateway its own state.dir",
}


_FORMAT_MARKER: Final = f"format-{DATA_FORMAT}"
"""An empty file that is created before the first lock file, and therefore before any state."""


def check_format(path: Path) -> None:
    """Raise OSError if a gateway with another data format has used a state directory."""
    was_used = any(os.path.exists(path / name) for name in ("lock", "desired.lock"))
    if was_used and not (path / _FORMAT_MARKER).exists():
        fix = "set state.dir to an empty directory"
        raise OSError(incompatible(f"the state directory {path}", fix=fix))


def retired_key_file(seed_file: Path) -> Path:
    """Return the file that holds the previous public key while a rotation is replacing it."""
    return seed_file.with_suffix(".retired")


def retired_keys(seed_file: Path | None) -> tuple[PublicKey, ...]:
    """Return the key that a rotation is replacing, if there is one.

    Files signed by it stay valid until they have been rewritten. Otherwise, a gateway that restarts
    during the rotation could not serve without NATS.
    """
    if seed_file is None:
        return ()
    try:
        return (PublicKey.parse(retired_key_file(seed_file).read_text().strip()),)
    except OSError, ValueError:
        return ()


@dataclass(frozen=True, slots=True)
class FileKind:
    """Describes one kind of persisted file.

    Attributes:
        name: The name of the main file.
        prefix: The name prefix of its lock and generation files.
        max_bytes: The maximum file size.
        consequence: What happens when the file is rejected, for the log message.
    """

    name: str
    prefix: str
    max_bytes: int
    consequence: str


class StateFolder:
    """A directory that holds one kind of file. It is created if its parent exists.

    `refused` is the reason that the last `load` rejected the file, if it did. Methods raise OSError
    or keyfile.KeyFileError if the directory or the identity cannot be used.
    """

    def __init__(self, path: Path, kind: FileKind, seed_file: Path | None) -> None:
        self.path = path
        self.name = kind.name
        self._kind = kind
        self._generation_file = f"{kind.prefix}generation"
        self.refused: FileRejectReason | None = None
        self.generation = 0
        self._seed_file = seed_file
        self._identity: Identity | None = None
        self._lock: int | None = None

    def _load[T](self, decode: Callable[[], T]) -> T | None:
        """Return the result of `decode`. An invalid file is quarantined and logged."""
        self.identity()
        self._remove_partial_files()
        self.refused = None
        try:
            return decode()
        except FileNotFoundError:
            pass
        except SnapshotRefused as refused:
            self._quarantine(refused.fault, str(refused))
        except OSError as error:
            self._quarantine(FileRejectReason.UNREADABLE, f"cannot be read ({error.strerror})")
        return None

    def _read(self, name: str, size: int | None = None) -> bytes:
        with open(self.path / name, "rb", opener=system.open_nonblocking) as file:
            # `read` first allocates all that it is asked for, which a small machine refuses.
            return file.read(size or min(os.fstat(file.fileno()).st_size, self._kind.max_bytes + 1))

    def close(self) -> None:
        """Release the lock, so that another process can write."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def identity(self) -> Identity:
        """Return the key that signs the files, creating the directory and the key if needed."""
        with contextlib.suppress(FileExistsError):
            self.path.mkdir(mode=0o700)
            sync_path(self.path.parent)
        if self._identity is None:
            path = self._seed_file or self.path / SEED
            if self._seed_file is None and not path.exists():
                self._identity = self._make_identity(path)
            else:
                self._identity = keyfile.load(path)
                (self.path / f"{SEED}.new").unlink(missing_ok=True)
        return self._identity

    def trusted_keys(self) -> tuple[PublicKey, ...]:
        """Return the keys that may have signed the files."""
        return self.identity().public_key, *retired_keys(self._seed_file)

    def needs_retired_key(self) -> bool:
        """Return whether the file has yet to be rewritten after a key rotation. Never raises."""
        try:
            signer = signer_of(self._read(self.name, MAX_HEADER_BYTES))
        except OSError:
            return False
        return any(key.key_id == signer for key in retired_keys(self._seed_file))

    def _make_identity(self, path: Path) -> Identity:
        identity = keyfile.load_or_generate(path)
        _log.info(
            (
                "state: generated an identity for this gateway, key id %s, in %s; set "
                "identity.seed_file to share one identity between the gateways of a cluster"
            ),
            identity.public_key.key_id,
            path,
        )
        return identity

    def _remove_partial_files(self) -> None:
        """Remove partial files left by killed processes, unless another process is writing."""
        if self._lock is not None:
            return
        with contextlib.suppress(OSError):
            self._take_lock()
            for name in (self.name, self._generation_file):
                (self.path / f"{name}.new").unlink(missing_ok=True)
        self.close()

    def _take_lock(self) -> None:
        if self._lock is None:
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
            check_format(self.path)
            os.close(os.open(self.path / _FORMAT_MARKER, flags, 0o600))
            descriptor = os.open(self.path / f"{self._kind.prefix}lock", flags, 0o600)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                os.close(descriptor)
                raise OSError(error.errno, "locked by another process") from None
            self._lock = descriptor

    def _read_generation(self) -> tuple[int, str | None]:
        """Return the highest generation written here (or 0), and the version stored with it."""
        try:
            text = (self.path / self._generation_file).read_bytes()[:64].strip()
        except OSError:
            return 0, None
        number, _, version = text.partition(b" ")
        return int(number) if number.isdigit() else 0, version.decode("latin-1") or None

    def _quarantine(self, fault: FileRejectReason, text: str) -> None:
        """Rename a rejected file, keeping it for diagnosis."""
        self.refused = fault
        path = self.path / self.name
        fix = _FIXES.get(fault, self._kind.consequence).format(generation=self._generation_file)
        prefix = f"{self.name}.refused-"
        try:
            quarantined = {_number(name): name for name in os.listdir(self.path) if prefix in name}
            number = max(quarantined, default=0) + 1
            new_path = self.path / f"{prefix}{fault}-{number}"
            os.replace(path, new_path)
            _log.error("%s: refused, %s; kept as %s; %s", path, text, new_path.name, fix)
            for old in sorted(quarantined)[: max(0, len(quarantined) + 1 - MAX_QUARANTINED_FILES)]:
                (self.path / quarantined[old]).unlink()
        except OSError as error:
            _log.error(
                "%s: refused, %s; cannot rename the file (%s); %s",
                path,
                text,
                error.strerror,
                fix,
            )


class BundleFolder(StateFolder):
    """Stores a bundle and a journal of later changes.

    The journal is named after its bundle, so a single rename replaces both.
    """

    _CHANGES: Final = "desired.changes-"
    _NO_VERSION: Final = "-"

    def __init__(self, path: Path, seed_file: Path | None) -> None:
        consequence = "the state will be available once it has been read from its source"
        super().__init__(
            path, FileKind("desired", "desired.", BUNDLE.max_bytes, consequence), seed_file
        )
        self._changes = ""

    def load[T](self, decode: Callable[[bytes, bytes, HighestSeen], T]) -> T | None:
        """Decode the bundle and its journal, or return None if they are missing or rejected."""

        # Read the generation file first, because a concurrent writer updates it last.
        seen = self.highest_seen()
        return self._load(lambda: decode(*self.read_files(), seen))

    def read_files(self) -> tuple[bytes, bytes]:
        """Return the bundle and its journal without modifying the directory. Raises OSError."""
        bundle = self._read(self.name)
        if not (self.path / self.journal_of(bundle)).exists():
            # Another process may have just replaced both files.
            bundle = self._read(self.name)
        changes = b""
        with contextlib.suppress(FileNotFoundError):
            changes = self._read(self.journal_of(bundle))
        return bundle, changes

    def highest_seen(self) -> HighestSeen:
        """Return the most recently recorded generation and version."""
        generation, version = self._read_generation()
        return HighestSeen(generation, None if version == self._NO_VERSION else version)

    def recorded_at(self) -> float:
        """Return the Unix time at which the generation was last recorded, or 0."""
        try:
            return (self.path / self._generation_file).stat().st_mtime
        except OSError:
            return 0.0

    def lock(self) -> None:
        """Take the write lock. Raises BlockingIOError if another process holds it."""
        self.identity()
        self._take_lock()

    def replace(self, bundle: bytes, changes: bytes) -> None:
        """Replace the bundle and its changes atomically."""
        self._changes = self.journal_of(bundle)
        write_atomic(self.path / self._changes, changes)
        write_atomic(self.path / self.name, bundle)
        for path in self.path.glob(f"{self._CHANGES}*"):
            if path.name != self._changes:
                path.unlink()

    def resume(self, journal: str, size: int) -> bool:
        """Have `append` continue a loaded journal. Return False if the files have changed since."""
        with contextlib.suppress(OSError):
            is_current = self.journal_of(self._read(self.name, MAX_HEADER_BYTES)) == journal
            if is_current and (self.path / journal).stat().st_size == size:
                self._changes = journal
                return True
        return False

    def append(self, changes: bytes) -> None:
        """Append to the journal and sync it to disk. After a failure, call `replace` instead."""
        _append_synced(self.path / self._changes, changes)

    def record_generation(self, seen: HighestSeen, wall: float) -> None:
        """Record the files' generation as of a Unix time, so that older files are rejected."""
        text = f"{seen.generation} {seen.version or self._NO_VERSION}\n"
        write_atomic(self.path / self._generation_file, text.encode())
        os.utime(self.path / self._generation_file, (wall, wall))
        self.generation = seen.generation

    def journal_of(self, bundle: bytes) -> str:
        """Return the name of a bundle's journal. Only the bundle's first line is needed."""
        return self._CHANGES + sha256(bundle[: bundle.find(b"\n")]).hexdigest()[:16]


def _append_synced(path: Path, data: bytes) -> None:
    """Append the data to an existing file, and sync it to disk."""
    descriptor = os.open(path, os.O_APPEND | os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(descriptor)


def _number(name: str) -> int:
    digits = name.rpartition("-")[2]
    return int(digits) if digits.isascii() and digits.isdigit() else 0


WRITE_PAUSE_FACTOR: Final = 20.0
"""After a write, the writer pauses for this multiple of the time that the write took."""


class SnapshotWriter[T](ABC):
    """Writes a file in the background.

    The file is written after a change, at most once every `interval` seconds. It is also rewritten
    every `refresh` seconds to keep its timestamp current.

    Attributes:
        restored: The content that was loaded at startup, if any.
        fault: The reason that the last write failed, or "".
    """

    def __init__(
        self,
        folder: StateFolder,
        *,
        interval: float,
        refresh: float,
        wall: Callable[[], float],
    ) -> None:
        self.folder = folder
        self.restored: T | None = None
        self.fault = ""
        self._interval = interval
        self._refresh = refresh
        self._wall = wall
        self._log = RateLimitedLogger(60.0, _log)
        self._dirty = True
        self._last_duration = 0.0
        self._written_at: float | None = None
        self._write_lock = threading.Lock()
        self._background_write = asyncio.Lock()
        self._stopped = self._closed = False
        self._is_complete: Callable[[], bool] = lambda: False
        self._tasks = Tasks()

    @abstractmethod
    def read(self) -> T | None:
        """Load the file. Runs in a thread."""

    @abstractmethod
    def prepare_write(self) -> Callable[[float], None]:
        """Return a function that writes the file. It is called in a thread with the Unix time."""

    async def restore(self) -> T | None:
        """Load the file, or return None if it is missing or invalid. Never raises."""
        try:
            self.restored = await asyncio.to_thread(self.read)
        except (OSError, KeyFileError) as error:
            self._record_failure(error)
        return self.restored

    def start(self, is_complete: Callable[[], bool]) -> None:
        """Start the background writer, which writes only while `is_complete()` is true."""
        self._is_complete = is_complete
        self._tasks.supervise(self._run, name="disk cache")

    def mark_dirty(self) -> None:
        """Schedule a write because the content has changed."""
        self._dirty = True

    async def stop(self) -> None:
        """Flush pending changes and release the directory lock. Later calls do nothing."""
        if self._stopped:
            return
        self._stopped = True
        if self._tasks.running("disk cache"):
            # Canceling a write that is still waiting for a thread would lose its changes.
            async with self._background_write:
                await self._tasks.stop()
            if self._dirty and self._is_complete():
                await self._write()
        await disk.run(self._close)

    def _close(self) -> None:
        # Wait for any flush that is still running in another thread.
        with self._write_lock:
            self._closed = True
            self.folder.close()

    def status(self) -> dict[str, Any]:
        """Return this writer's section of the status. Ages are in seconds."""
        now = self._wall()
        return {
            "dir": str(self.folder.path),
            "generation": self.folder.generation,
            "written_age_seconds": None
            if self._written_at is None
            else round(now - self._written_at, 1),
            "error": self.fault or None,
            "refused": self.folder.refused,
        }

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(max(self._interval, WRITE_PAUSE_FACTOR * self._last_duration))
            written = self._written_at
            stale = written is None or not 0 <= self._wall() - written < self._refresh
            if (self._dirty or stale) and self._is_complete():
                async with self._background_write:
                    await self._write()

    async def _write(self) -> None:
        self._dirty = False
        started, wall = time.monotonic(), self._wall()
        taking_over = predecessor.holds_locks()
        try:
            await disk.run(self._locked_write, self.prepare_write(), wall)
        except (OSError, KeyFileError) as error:
            self._dirty = True
            if not (taking_over and isinstance(error, BlockingIOError)):
                self._record_failure(error)
        except Exception as error:
            self._dirty = True
            self.fault = "internal error"
            self._log(
                logging.ERROR, "internal", "state: failed to write the state file", error=error
            )
        else:
            if self.fault:
                _log.info("state: writing to disk has recovered")
            self.fault = ""
            self._written_at = wall
            self._last_duration = time.monotonic() - started

    def _locked_write(self, write: Callable[[float], None], wall: float) -> None:
        with self._write_lock:
            if not self._closed:
                write(wall)

    def _record_failure(self, error: OSError | KeyFileError) -> None:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        self.fault = f"cannot be saved in {self.folder.path} ({reason})"
        self._log(logging.ERROR, str(reason), f"state: {self.fault}; traffic is not affected")


class BundleWriter[T](SnapshotWriter[T]):
    """Persists a state in a `BundleFolder`, in the background or immediately on request."""

    _INTERVAL: Final = 3.0
    _REFRESH: Final = 60.0
    _HANDOVER_SECONDS: Final = 30.0
    """How long the previous process may still hold the directory lock after a handover."""

    def __init__(self, path: Path, seed_file: Path | None) -> None:
        self._files = BundleFolder(path, seed_file)
        super().__init__(
            self._files, interval=self._INTERVAL, refresh=self._REFRESH, wall=time.time
        )
        self._handover_deadline = time.monotonic() + self._HANDOVER_SECONDS
        # On a slow disk, concurrent API calls would otherwise occupy all of the shared threads.
        self._flusher = ThreadPoolExecutor(1, "state-flush")

    @abstractmethod
    def flush(self, now: float) -> None:
        """Write unsaved changes as quickly as possible. Runs in a thread."""

    async def wait_until_saved(self, *, retry: bool = True) -> None:
        """Wait until the current state is on disk. Raises OSError.

        Args:
            retry: Whether to write even after a failure, which means serializing the whole state.
                Otherwise, that is left to the background writer.
        """
        if self.fault and not retry:
            raise OSError(self.fault)
        while self._is_complete() and not self._stopped:
            in_handover = predecessor.holds_locks() or time.monotonic() <= self._handover_deadline
            try:
                return await asyncio.get_running_loop().run_in_executor(
                    self._flusher, self._locked_write, self.flush, self._wall()
                )
            except (OSError, KeyFileError) as error:
                if not (in_handover and isinstance(error, BlockingIOError)):
                    self.mark_dirty()
                    self._record_failure(error)
                    raise OSError(self.fault) from None
            await asyncio.sleep(0.1)

    def missing_reason(self) -> str:
        """Return a one-line explanation of why there is no valid file."""
        if self.fault:
            return f"desired: {self.fault}"
        if self.folder.refused is not None:
            return f"desired: refused ({self.folder.refused})"
        return "desired: no saved copy yet"
