"""A local SQLite copy of the certificate bucket that survives restarts.

All of a gateway's processes read this file, so unused certificates take no memory. SQLite keeps the
file consistent if a process is killed. Private keys stay encrypted.
"""

import asyncio
import contextlib
import logging
import os
import sqlite3
import zlib
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Final

from smartgw.base.os import disk
from smartgw.base.os.record_file import RecordFile, connect
from smartgw.state.config_state import KeyValueEntry
from smartgw_hosts.system import sync_path

FILE: Final = "certificates.db"
"""The name of the file in `state.dir`."""
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS records
    (key TEXT PRIMARY KEY, revision INTEGER NOT NULL, time REAL NOT NULL, value BLOB NOT NULL);
CREATE INDEX IF NOT EXISTS urgent ON records (key) WHERE instr(value, '"holder":""') = 0;
CREATE TABLE IF NOT EXISTS checksums (key TEXT PRIMARY KEY, crc INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS bucket
    (one INTEGER PRIMARY KEY, identity TEXT NOT NULL, revision INTEGER NOT NULL);
INSERT OR IGNORE INTO bucket VALUES (1, '', 0);
"""
_SET_POSITION: Final = "UPDATE bucket SET identity = ?, revision = ?"
_SET_CHECKSUM: Final = "INSERT OR REPLACE INTO checksums VALUES (?, ?)"
_MAX_QUEUED: Final = 2
"""One write and its rollback. Further rollbacks would have no effect."""
_COMMIT_SECONDS_PER_WRITE: Final = 0.0005
"""A commit rereads its whole transaction, so a large one is slow even on a healthy disk."""

_log = logging.getLogger(__name__)


def is_corruption(error: sqlite3.Error) -> bool:
    """Return whether an error means that the file is corrupt. Other errors may be transient."""
    return type(error) is sqlite3.DatabaseError


class RecordReader(RecordFile):
    """Reads records with their metadata. All methods can raise sqlite3.Error."""

    def get(self, key: str) -> KeyValueEntry | None:
        """Return a record, or None if there is none."""
        query = "SELECT key, value, revision, time FROM records WHERE key = ?"
        row = self._connection.execute(query, (key,)).fetchone()
        return None if row is None else KeyValueEntry(*row)

    def all_revisions(self) -> dict[str, int]:
        """Return the revision of every record by key."""
        return dict(self._connection.execute("SELECT key, revision FROM records"))

    def entries(self) -> list[KeyValueEntry]:
        """Return all records."""
        rows = self._connection.execute("SELECT key, value, revision, time FROM records")
        return [KeyValueEntry(*row) for row in rows]

    def encrypted_with(self, key_id: str) -> list[str]:
        """Return the keys of the records whose secret is encrypted with this key."""
        query = "SELECT key FROM records WHERE instr(value, ?)"
        return [key for (key,) in self._connection.execute(query, (f'"key":"{key_id}'.encode(),))]

    def sync(self) -> None:
        """Make all committed records survive a loss of power. Raises OSError."""
        # Checkpoints sync the database file. Opening it here would release SQLite's POSIX locks.
        with contextlib.suppress(FileNotFoundError):
            sync_path(self.path.with_name(f"{self.path.name}-wal"))
        sync_path(self.path.parent)


class RecordCache(RecordReader):
    """Read-write access to the file. Outside a transaction, `put` takes effect immediately.

    A record in a corrupt part of the file appears to be missing until `check` finds the damage.
    While the disk is stalled, writes raise sqlite3.OperationalError, but may still take effect.
    """

    def __init__(self, path: Path) -> None:
        """Open the file, recreating it if it is corrupt. Raises OSError if it is unusable."""
        self._writer = disk.WriterThread("certificates")
        self._writes_since_begin = 0
        try:
            self._open(path)
        except sqlite3.OperationalError as error:
            raise OSError(0, str(error), str(path)) from None
        except sqlite3.DatabaseError as error:
            _log.error(
                "certificates: %s is corrupt and will be rebuilt from the bucket: %s", path, error
            )
            for suffix in ("", "-wal", "-shm"):
                path.with_name(path.name + suffix).unlink(missing_ok=True)
            self._open(path)

    def _open(self, path: Path) -> None:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        self._write = connect(path)
        super().__init__(path)
        try:
            # Only `checkpoint` syncs to disk, and it runs in a thread.
            for pragma in ("journal_mode = WAL", "wal_autocheckpoint = 0", "synchronous = OFF"):
                self._write.execute(f"PRAGMA {pragma}")
            self._write.executescript(_SCHEMA)
            # Run the queries that startup needs, so that corruption affecting them is detected now.
            self.urgent_keys()
            len(self)
        except sqlite3.Error:
            self.close()
            # The next attempt must not read through a connection to the corrupt file.
            vars(self).pop("_connection", None)
            raise

    def close(self) -> None:
        """Close the file."""
        super().close()
        self._writer.submit(self._write.close)
        self._writer.wait()

    def _require_idle_writer(self) -> None:
        if not self._writer.wait(disk.STALL_SECONDS):
            raise sqlite3.OperationalError("the disk is not responding")

    def _modify(self, write: Callable[[], object]) -> None:
        """Run a write in the writer thread, so that a stalled disk cannot hold the event loop."""
        self._require_idle_writer()
        written = self._writer.submit(write)
        self._require_idle_writer()
        written.result()

    def _execute(self, statement: str, parameters: tuple[object, ...] = ()) -> None:
        self._modify(lambda: self._write.execute(statement, parameters))

    def get(self, key: str) -> KeyValueEntry | None:
        try:
            return super().get(key)
        except sqlite3.DatabaseError as error:
            if not is_corruption(error):
                raise
            return None

    def __len__(self) -> int:
        """Return the number of records."""
        return int(self._connection.execute("SELECT count(*) FROM records").fetchone()[0])

    @property
    def known(self) -> tuple[str, int]:
        """The bucket's identity, and the revision up to which the file is complete."""
        identity, revision = self._connection.execute(
            "SELECT identity, revision FROM bucket"
        ).fetchone()
        return identity, revision

    def set_position(self, identity: str, revision: int) -> None:
        """Store the bucket's identity and the revision up to which the file is complete."""
        self._execute(_SET_POSITION, (identity, revision))

    async def save_position(self, identity: str, revision: int) -> None:
        """Like `set_position`, but wait for as long as the disk takes."""
        position = identity, revision
        written = self._writer.submit(lambda: self._write.execute(_SET_POSITION, position))
        await asyncio.shield(asyncio.wrap_future(written))

    def urgent_keys(self) -> list[str]:
        """Return the keys of all non-certificate records and of orders in progress."""
        query = """SELECT key FROM records WHERE instr(value, '"holder":""') = 0"""
        return [key for (key,) in self._connection.execute(query)]

    def latest(self, key: str) -> int:
        """Return a record's revision, including uncommitted writes, or 0 if it does not exist."""
        query = "SELECT revision FROM records WHERE key = ?"
        self._require_idle_writer()
        row = self._write.execute(query, (key,)).fetchone()
        return 0 if row is None else int(row[0])

    def put(self, entry: KeyValueEntry) -> None:
        """Write or delete a record."""
        self._writes_since_begin += 1
        self._modify(lambda: self._put(entry))

    def _put(self, entry: KeyValueEntry) -> None:
        if entry.value is None:
            self._write.execute("DELETE FROM records WHERE key = ?", (entry.key,))
            self._write.execute("DELETE FROM checksums WHERE key = ?", (entry.key,))
            return
        row = (entry.key, entry.revision, entry.time, entry.value)
        self._write.execute("INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?)", row)
        self._write.execute(_SET_CHECKSUM, (entry.key, zlib.crc32(entry.value)))

    def verify(self, entry: KeyValueEntry) -> None:
        """Store the checksum of a record that the file already has, if it is missing or wrong."""
        row = (entry.key, zlib.crc32(entry.value or b""))
        query = "SELECT 1 FROM checksums WHERE key = ? AND crc = ?"
        if self._connection.execute(query, row).fetchone() is None:
            self._execute(_SET_CHECKSUM, row)

    def begin(self) -> None:
        """Begin a transaction that replaces all records. Readers see the old ones meanwhile."""
        self._writes_since_begin = 0
        try:
            self._execute("BEGIN IMMEDIATE")
        except sqlite3.Error:
            self.roll_back()  # the transaction may still begin when the disk recovers
            raise

    async def commit(self) -> None:
        """Commit the transaction. Nothing else may be written meanwhile."""
        self._require_idle_writer()
        committed = asyncio.wrap_future(self._writer.submit(self._write.commit))
        seconds = disk.STALL_SECONDS + self._writes_since_begin * _COMMIT_SECONDS_PER_WRITE
        try:
            async with asyncio.timeout(seconds):
                await asyncio.shield(committed)
        except TimeoutError:
            raise sqlite3.OperationalError("the disk is not responding") from None

    def roll_back(self) -> None:
        """Discard the transaction, if there is one."""
        if self._writer.queued < _MAX_QUEUED:
            self._writer.submit(self._write.rollback)
            self._writer.wait()

    def reset(self) -> None:
        """Reset a corrupt file in place, so that other processes can keep it open."""
        self.roll_back()
        self._modify(self._overwrite_with_empty)

    def _overwrite_with_empty(self) -> None:
        with contextlib.closing(sqlite3.connect(":memory:")) as empty:
            empty.executescript(_SCHEMA)
            empty.backup(self._write)

    # ---- in a thread ----

    def check(self) -> None:
        """Scan the whole file, and raise sqlite3.DatabaseError if it is corrupt."""
        (result,) = self._column("PRAGMA quick_check(1)")
        if result != "ok":
            raise sqlite3.DatabaseError(result.splitlines()[-1])

    def has_unverified_values(self) -> bool:
        """Return whether a value lacks a matching checksum. SQLite does not notice such damage."""
        query = "SELECT CAST(value AS BLOB), crc FROM records LEFT JOIN checksums USING (key)"
        with contextlib.closing(connect(self.path)) as database:
            return any(zlib.crc32(value) != crc for value, crc in database.execute(query))

    def iter_revisions(self) -> Iterator[tuple[str, int]]:
        """Yield the key and revision of every record."""
        with contextlib.closing(connect(self.path)) as database:
            yield from database.execute("SELECT key, revision FROM records").fetchall()

    def keys_except(self, seen: Collection[str] = ()) -> list[str]:
        """Return all keys that are not in `seen`."""
        return [key for key in self._column("SELECT key FROM records") if key not in seen]

    def unstored_keys(self) -> list[str]:
        """Return the keys of records that are missing from the bucket, marked by revision 0."""
        return self._column("SELECT key FROM records WHERE revision = 0")

    def _column(self, query: str) -> list[str]:
        """Run a single-column query on a new connection, so that any thread can call this."""
        with contextlib.closing(connect(self.path)) as database:
            return [value for (value,) in database.execute(query)]

    def checkpoint(self) -> None:
        """Checkpoint the write-ahead log into the database file and sync it to disk."""
        with contextlib.closing(connect(self.path)) as database:
            database.execute("PRAGMA busy_timeout = 0")
            for mode in ("PASSIVE", "TRUNCATE"):
                database.execute(f"PRAGMA wal_checkpoint({mode})")
