"""The records of the bucket in a file, which outlives a restart (contract 11.2, 9.9).

All processes of a gateway read it, so a certificate that nobody asks for takes no memory. SQLite
keeps it whole when a process is killed. Private keys stay encrypted.
"""

import contextlib
import logging
import os
import sqlite3
from collections.abc import Collection
from pathlib import Path
from typing import Final

from smartgw.base.os.record_file import RecordFile, connect
from smartgw.state.desired import KeyValueEntry

FILE: Final = "certificates.db"
"""The name of the file in `state.dir`."""
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS records
    (key TEXT PRIMARY KEY, revision INTEGER NOT NULL, time REAL NOT NULL, value BLOB NOT NULL);
CREATE INDEX IF NOT EXISTS urgent ON records (key) WHERE instr(value, '"holder":""') = 0;
CREATE TABLE IF NOT EXISTS bucket
    (one INTEGER PRIMARY KEY, identity TEXT NOT NULL, revision INTEGER NOT NULL);
INSERT OR IGNORE INTO bucket VALUES (1, '', 0);
"""

_log = logging.getLogger(__name__)


def is_damage(error: sqlite3.Error) -> bool:
    """Return whether the file has to be renewed. Other errors may pass."""
    return type(error) is sqlite3.DatabaseError


class RecordReader(RecordFile):
    """Reads whole entries. All methods raise sqlite3.Error."""

    def get(self, key: str) -> KeyValueEntry | None:
        """Return a record, or None if there is none."""
        question = "SELECT key, value, revision, time FROM records WHERE key = ?"
        row = self._read.execute(question, (key,)).fetchone()
        return None if row is None else KeyValueEntry(*row)

    def entries(self) -> list[KeyValueEntry]:
        """Return all records."""
        rows = self._read.execute("SELECT key, value, revision, time FROM records")
        return [KeyValueEntry(*row) for row in rows]


class KeptRecords(RecordReader):
    """Writes the file, too. `put` takes effect at once, or at `end` if all are replaced.

    A record in a damaged part is missing until `check` has found the damage.
    """

    def __init__(self, path: Path) -> None:
        """Raises OSError if the file cannot be used. A damaged one is made anew."""
        try:
            self._open(path)
        except sqlite3.OperationalError as error:
            raise OSError(0, str(error), str(path)) from None
        except sqlite3.DatabaseError as error:
            _log.error("certificates: %s is made anew from the bucket: %s", path, error)
            for suffix in ("", "-wal", "-shm"):
                path.with_name(path.name + suffix).unlink(missing_ok=True)
            self._open(path)

    def _open(self, path: Path) -> None:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        self._write = connect(path)
        # Only `tidy` waits for the disk, in a thread.
        for pragma in ("journal_mode = WAL", "wal_autocheckpoint = 0", "synchronous = OFF"):
            self._write.execute(f"PRAGMA {pragma}")
        self._write.executescript(_SCHEMA)
        super().__init__(path)
        # What a start needs, whatever is damaged.
        self.urgent()
        len(self)

    def close(self) -> None:
        """Close the file."""
        super().close()
        self._write.close()

    def get(self, key: str) -> KeyValueEntry | None:
        try:
            return super().get(key)
        except sqlite3.DatabaseError as error:
            if not is_damage(error):
                raise
            return None

    def __len__(self) -> int:
        """Return the number of records."""
        return int(self._read.execute("SELECT count(*) FROM records").fetchone()[0])

    @property
    def known(self) -> tuple[str, int]:
        """The identity of the bucket, and a revision up to which the file has all writes."""
        identity, revision = self._read.execute("SELECT identity, revision FROM bucket").fetchone()
        return identity, revision

    def reached(self, identity: str, revision: int) -> None:
        """Set `known`."""
        self._write.execute("UPDATE bucket SET identity = ?, revision = ?", (identity, revision))

    def urgent(self) -> list[str]:
        """Return the keys of all records but those of certificates without an order."""
        question = """SELECT key FROM records WHERE instr(value, '"holder":""') = 0"""
        return [key for (key,) in self._read.execute(question)]

    def latest(self, key: str) -> int:
        """Return the revision of a record as last written, 0 without one."""
        question = "SELECT revision FROM records WHERE key = ?"
        row = self._write.execute(question, (key,)).fetchone()
        return 0 if row is None else int(row[0])

    def put(self, entry: KeyValueEntry) -> None:
        """Write or delete a record."""
        if entry.value is None:
            self._write.execute("DELETE FROM records WHERE key = ?", (entry.key,))
            return
        row = (entry.key, entry.revision, entry.time, entry.value)
        self._write.execute("INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?)", row)

    def begin(self) -> None:
        """Begin to replace all records. Until `end`, readers see the old ones."""
        self._write.execute("BEGIN IMMEDIATE")

    def end(self, *, keep: bool) -> None:
        """End it. With `keep` False, nothing has changed."""
        if self._write.in_transaction:
            self._write.execute("COMMIT" if keep else "ROLLBACK")

    def renew(self) -> None:
        """Empty a damaged file. Other processes go on with it."""
        self.end(keep=False)
        with contextlib.closing(sqlite3.connect(":memory:")) as empty:
            empty.executescript(_SCHEMA)
            empty.backup(self._write)

    # ---- in a thread ----

    def check(self) -> None:
        """Raise sqlite3.DatabaseError if the file is damaged. This reads all of it."""
        (found,) = self._column("PRAGMA quick_check(1)")
        if found != "ok":
            raise sqlite3.DatabaseError(found.splitlines()[-1])

    def others(self, seen: Collection[str] = ()) -> list[str]:
        """Return the keys of all records but these."""
        return [key for key in self._column("SELECT key FROM records") if key not in seen]

    def unstored(self) -> list[str]:
        """Return the keys of the records that the bucket lacks, which have the revision 0."""
        return self._column("SELECT key FROM records WHERE revision = 0")

    def with_text(self, text: str) -> list[str]:
        """Return the keys of all records whose value has this text."""
        return self._column("SELECT key FROM records WHERE instr(value, ?)", text.encode())

    def _column(self, query: str, *parameters: bytes) -> list[str]:
        """Return the single column of a query, on a connection of the calling thread."""
        with contextlib.closing(connect(self.path)) as database:
            return [value for (value,) in database.execute(query, parameters)]

    def tidy(self) -> None:
        """Move the last writes from the log into the file, and wait for the disk."""
        with contextlib.closing(connect(self.path)) as database:
            database.execute("PRAGMA busy_timeout = 0")
            for mode in ("PASSIVE", "TRUNCATE"):
                database.execute(f"PRAGMA wal_checkpoint({mode})")
