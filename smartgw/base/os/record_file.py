"""Reads an SQLite file of keyed records that another process may be writing."""

import contextlib
import sqlite3
from collections.abc import Collection
from functools import cached_property
from pathlib import Path
from typing import Final

_BUSY_TIMEOUT: Final = 0.1
"""Seconds to wait for a write lock held by another process, such as the previous gateway."""


def connect(path: Path) -> sqlite3.Connection:
    """Open an existing file."""
    # Fail if the file was deleted, instead of silently creating an empty database.
    uri = f"{path.absolute().as_uri()}?mode=rw"
    database = sqlite3.connect(
        uri, timeout=_BUSY_TIMEOUT, isolation_level=None, uri=True, check_same_thread=False
    )
    try:
        database.execute("PRAGMA cache_size = -256")
    except sqlite3.Error:
        database.close()
        raise
    return database


class RecordFile:
    """Reads the committed records in the file. All methods may raise sqlite3.Error."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @cached_property
    def _connection(self) -> sqlite3.Connection:
        # Opened lazily, so that a worker without the file can still serve requests that do not need
        # it.
        return connect(self.path)

    def value(self, key: str) -> bytes:
        """Return a record's value, or empty bytes if the record does not exist."""
        row = self._connection.execute("SELECT value FROM records WHERE key = ?", (key,)).fetchone()
        return b"" if row is None else bytes(row[0])

    def revisions(self, keys: Collection[str]) -> dict[str, int]:
        """Return the revision of each of the given records that exists."""
        placeholders = ", ".join("?" * len(keys))
        query = f"SELECT key, revision FROM records WHERE key IN ({placeholders})"
        return dict(self._connection.execute(query, (*keys,)))

    def close(self) -> None:
        """Close the file."""
        with contextlib.suppress(sqlite3.Error):
            self._connection.close()
