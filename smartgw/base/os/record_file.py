"""Reads an SQLite file of keyed records that another process may be writing."""

import contextlib
import sqlite3
from collections.abc import Collection
from functools import cached_property
from pathlib import Path
from typing import Final

_BUSY: Final = 0.1
"""Seconds for which a write waits for that of another process, such as the previous generation."""


def connect(path: Path) -> sqlite3.Connection:
    """Open an existing file."""
    # If somebody has deleted the file, that is an error: an empty one would have no records.
    place = f"{path.absolute().as_uri()}?mode=rw"
    database = sqlite3.connect(place, timeout=_BUSY, isolation_level=None, uri=True)
    database.execute("PRAGMA cache_size = -256")
    return database


class RecordFile:
    """Reads the file, as it is after the last complete write. All methods raise sqlite3.Error."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @cached_property
    def _read(self) -> sqlite3.Connection:
        # Late: a worker that starts without the file still serves all that needs none.
        return connect(self.path)

    def value(self, key: str) -> bytes:
        """Return the value of a record, which is empty if there is none."""
        row = self._read.execute("SELECT value FROM records WHERE key = ?", (key,)).fetchone()
        return b"" if row is None else bytes(row[0])

    def revisions(self, keys: Collection[str]) -> dict[str, int]:
        """Return the revisions of those of these records that exist."""
        marks = ", ".join("?" * len(keys))
        question = f"SELECT key, revision FROM records WHERE key IN ({marks})"
        return dict(self._read.execute(question, (*keys,)))

    def close(self) -> None:
        """Close the file."""
        with contextlib.suppress(sqlite3.Error):
            self._read.close()
