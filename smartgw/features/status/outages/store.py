"""The SQLite file with a gateway's outages, problems, events and last failed requests.

Every method blocks, may raise `sqlite3.Error` or OSError, and must run on the same thread.
"""

import contextlib
import os
import sqlite3
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from smartgw.control.health.events import MAX_EVENTS
from smartgw.features.status.outages.downtime import Ending
from smartgw.features.status.outages.records import (
    RETENTION_SECONDS,
    GatewayHistory,
    Outage,
    OutageKey,
    Selection,
)

FILE_NAME: Final = "outages.db"
MAX_PER_SUBJECT: Final = 500
"""The limit for each app, hostname and gateway."""
MAX_OUTAGES: Final = 300_000
_NEWEST_SHARE: Final = 0.2
"""The share of a full history that is kept for being new. The rest is kept for being long."""
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS outages (
    app_id TEXT, name TEXT, tenant TEXT, start REAL, "end" REAL,
    state TEXT, reason TEXT, message TEXT, failed INTEGER,
    PRIMARY KEY (app_id, name, tenant, start)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS outages_by_name ON outages (name) WHERE name != '';
CREATE INDEX IF NOT EXISTS outages_by_tenant ON outages (tenant, start);
CREATE TABLE IF NOT EXISTS apps (app_id TEXT PRIMARY KEY, tenant TEXT, since REAL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS apps_by_tenant ON apps (tenant, since);
CREATE TABLE IF NOT EXISTS events (number INTEGER PRIMARY KEY, event BLOB);
CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, value);
"""
_SUBJECT: Final = "app_id = ? AND name = ? AND tenant = ?"


@dataclass(slots=True, kw_only=True)
class Batch:
    """Changes that are written together.

    Attributes:
        apps: The tenant of each app that is past its setup and since when, or None to remove it.
        events: JSON by event number.
        deleted_tenants: The time up to which the outages of each are deleted.
        requests: The recent failed requests, as JSON.
        problems: The active and the recently resolved problems, as JSON.
    """

    outages: dict[OutageKey, Outage] = field(default_factory=dict)
    apps: dict[str, tuple[str, float] | None] = field(default_factory=dict)
    events: dict[int, bytes] = field(default_factory=dict)
    deleted_tenants: dict[str, float] = field(default_factory=dict)
    requests: bytes | None = None
    problems: bytes | None = None
    ending: Ending | None = None

    def followed_by(self, later: Batch) -> Batch:
        """Combine a batch that could not be written with the changes since."""
        return Batch(
            outages=self.outages | later.outages,
            apps=self.apps | later.apps,
            events=dict([*(self.events | later.events).items()][-MAX_EVENTS:]),
            deleted_tenants=self.deleted_tenants | later.deleted_tenants,
            requests=later.requests or self.requests,
            problems=later.problems or self.problems,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Previous:
    """What the previous process left.

    Attributes:
        interrupted: The outages that were ongoing. They now end at `last_alive`.
        apps: The tenant of each app that is past its setup.
    """

    ending: Ending
    last_alive: float
    interrupted: Sequence[Outage]
    apps: dict[str, str]
    events: Sequence[bytes]
    requests: bytes
    problems: bytes


class OutageStore:
    """The history in a file, or in memory if `path` is None.

    The file's modification time says when the gateway was last running, which takes no write of
    data while nothing happens.
    """

    _database: sqlite3.Connection
    """Set by `open`."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._closing = contextlib.ExitStack()
        self._recorded_since = 0.0

    def open(self, gateway: str, now: float) -> Previous:
        """Open or create the history, and end the outages that the previous process left open."""
        last_alive = now
        self.close()
        if self._path is not None:
            os.close(os.open(self._path, os.O_CREAT | os.O_RDWR, 0o600))
            last_alive = min(now, self._path.stat().st_mtime)
        database = sqlite3.connect(self._path or ":memory:", timeout=1.0, check_same_thread=False)
        self._database = self._closing.enter_context(contextlib.closing(database))
        database.execute("PRAGMA cache_size = -512")
        if (verdict := database.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
            raise sqlite3.DatabaseError(verdict)
        database.executescript(_SCHEMA)
        with database:
            notes = dict(database.execute("SELECT name, value FROM notes"))
            if notes.get("gateway") != gateway:
                # Two gateways that start from copies of one directory would count failures twice.
                for table in ("outages", "apps", "events", "notes"):
                    database.execute(f"DELETE FROM {table}")
                notes = {"gateway": gateway, "recorded_since": now}
                self._note(notes)
            ongoing = database.execute('SELECT * FROM outages WHERE "end" IS NULL')
            interrupted = [
                item._replace(end=max(item.start, last_alive))
                for item in map(Outage._make, ongoing)
            ]
            self._put(interrupted)
            self._note({"ending": Ending.CRASHED.value})
        self._recorded_since = float(notes["recorded_since"])
        events = database.execute("SELECT event FROM events ORDER BY number")
        return Previous(
            ending=Ending(notes.get("ending", Ending.REPLACED)),
            last_alive=last_alive,
            interrupted=interrupted,
            apps=dict(database.execute("SELECT app_id, tenant FROM apps")),
            events=[event for (event,) in events],
            requests=notes.get("requests", b"[]"),
            problems=notes.get("problems", b""),
        )

    def discard(self) -> None:
        """Delete a damaged file, so that `open` creates a new one."""
        self.close()
        if self._path is not None:
            self._path.unlink(missing_ok=True)
            self._path.with_name(f"{self._path.name}-journal").unlink(missing_ok=True)

    def close(self) -> None:
        with contextlib.suppress(sqlite3.Error):
            self._closing.close()

    def mark_alive(self) -> None:
        if self._path is not None:
            os.utime(self._path)

    def write(self, batch: Batch) -> None:
        database = self._database
        with database:
            self._put(batch.outages.values())
            for subject in {key[:3] for key in batch.outages}:
                query = f"SELECT count(*) FROM outages WHERE {_SUBJECT}"
                if database.execute(query, subject).fetchone()[0] > MAX_PER_SUBJECT:
                    self._trim(_SUBJECT, subject, MAX_PER_SUBJECT)
            for tenant, deleted_at in batch.deleted_tenants.items():
                query = "DELETE FROM outages WHERE tenant = ? AND start <= ?"
                database.execute(query, (tenant, deleted_at))
            for app_id, known in batch.apps.items():
                if known is None:
                    database.execute("DELETE FROM apps WHERE app_id = ?", (app_id,))
                else:
                    database.execute("REPLACE INTO apps VALUES (?, ?, ?)", (app_id, *known))
            if batch.events:
                database.executemany("REPLACE INTO events VALUES (?, ?)", batch.events.items())
                database.execute(
                    "DELETE FROM events WHERE number <= "
                    "(SELECT number FROM events ORDER BY number DESC LIMIT 1 OFFSET ?)",
                    (MAX_EVENTS,),
                )
            if batch.requests is not None:
                self._note({"requests": batch.requests})
            if batch.problems is not None:
                self._note({"problems": batch.problems})
            if batch.ending is not None:
                self._note({"ending": batch.ending.value})

    def prune(self, now: float, capacity: int = MAX_OUTAGES) -> None:
        """Delete what has expired, and then outages of the largest tenants' largest apps."""
        database = self._database
        with database:
            database.execute('DELETE FROM outages WHERE "end" < ?', (now - RETENTION_SECONDS,))
            if database.execute("SELECT count(*) FROM outages").fetchone()[0] <= capacity:
                return
            sizes: defaultdict[str, dict[str, int]] = defaultdict(dict)
            for tenant, app_id, count in database.execute(
                "SELECT tenant, app_id, count(*) FROM outages GROUP BY tenant, app_id"
            ):
                sizes[tenant][app_id] = count
            totals = {tenant: sum(apps.values()) for tenant, apps in sizes.items()}
            for tenant, share in fair_cuts(totals, capacity):
                for app_id, keep in fair_cuts(sizes[tenant], share):
                    self._trim("app_id = ? AND tenant = ?", (app_id, tenant), keep)

    def find(self, selection: Selection) -> GatewayHistory:
        """Return the newest selected outages, with the downtime of gateways that concerned them."""
        tenants = selection.tenants
        of_tenants = "1" if tenants is None else f"tenant IN ({_placeholders(tenants)})"
        of_app = "app_id = ?" if selection.app_id else "app_id != ''"
        app = (selection.app_id,) if selection.app_id else ()
        # The plus keeps SQLite from reading all outages of a tenant to find those of one app.
        of_owner = f"+{of_tenants}" if selection.app_id or selection.hostnames else of_tenants
        found: list[Outage] = []
        if names := selection.hostnames:
            where = f"name != '' AND name IN ({_placeholders(names)}) AND +app_id != ''"
            found += self._select(f"{where} AND {of_owner}", (*names, *(tenants or ())), selection)
        if selection.app_id or not names:
            where = f"{of_app} AND {of_owner}"
            values = (*app, *(tenants or ()))
            found += self._select(f"{where} AND name = ''" if names else where, values, selection)
            query = f"SELECT min(since) FROM apps WHERE {where}"
            is_everything = tenants is None and not app
            (since,) = (0.0,) if is_everything else self._database.execute(query, values).fetchone()
            if since is not None:
                found += self._select("app_id = '' AND start >= ?", (since,), selection)
        found.sort(key=lambda outage: outage.start, reverse=True)
        return GatewayHistory(outages=found[: selection.limit], recorded_since=self._recorded_since)

    def _select(self, where: str, values: Sequence[object], selection: Selection) -> list[Outage]:
        rows = self._database.execute(
            f"SELECT * FROM outages WHERE {where} AND +start <= ? "
            'AND ("end" IS NULL OR "end" >= ?) ORDER BY +start DESC LIMIT ?',
            (*values, selection.until, selection.since, selection.limit),
        )
        return list(map(Outage._make, rows))

    def _put(self, outages: Iterable[Outage]) -> None:
        self._database.executemany("REPLACE INTO outages VALUES (?,?,?,?,?,?,?,?,?)", outages)

    def _note(self, notes: Mapping[str, object]) -> None:
        self._database.executemany("REPLACE INTO notes VALUES (?, ?)", notes.items())

    def _trim(self, where: str, values: Sequence[str], keep: int) -> None:
        """Keep the newest and the longest outages, so that flapping hides no long one."""
        query = f"SELECT * FROM outages WHERE {where} ORDER BY +start DESC"
        outages = list(map(Outage._make, self._database.execute(query, values)))
        newest = int(keep * _NEWEST_SHARE)
        older = sorted(outages[newest:], key=_seconds, reverse=True)
        self._database.executemany(
            f"DELETE FROM outages WHERE {_SUBJECT} AND start = ?",
            (outage.key for outage in older[keep - newest :]),
        )


def is_temporary(error: Exception) -> bool:
    """Return whether an error is due to the disk or a lock, and not to the file's content."""
    name = getattr(error, "sqlite_errorname", "").removeprefix("SQLITE_")
    return isinstance(error, OSError) or name.startswith(("BUSY", "CANTOPEN", "FULL", "IOERR"))


def fair_cuts[K](sizes: Mapping[K, int], capacity: int) -> Iterator[tuple[K, int]]:
    """Share a capacity equally, and yield the entries that exceed their share, with that share."""
    for position, (name, size) in enumerate(sorted(sizes.items(), key=lambda item: item[1])):
        share = min(size, capacity // (len(sizes) - position))
        capacity -= share
        if share < size:
            yield name, share


def _seconds(outage: Outage) -> float:
    return float("inf") if outage.end is None else outage.end - outage.start


def _placeholders(values: Collection[object]) -> str:
    return ", ".join("?" * len(values))
