"""The SQLite file with a gateway's outages, problems, events and last failed requests.

The table `outages` has the periods in which a status was down, and `intervals` has the counts of
requests. `apps` has the apps that are past their setup, and `past_apps` those that are gone.
Version 0.2.0 uses the same file, and leaves `intervals` and `past_apps` alone.

Every method blocks, may raise `sqlite3.Error` or OSError, and must run on the same thread.
"""

import contextlib
import json
import math
import os
import sqlite3
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from smartgw.control.health.events import MAX_EVENTS
from smartgw.features.status.outages.availability import total_seconds, union, within
from smartgw.features.status.outages.derive import QUIET_SECONDS, condense
from smartgw.features.status.outages.downtime import Ending
from smartgw.features.status.outages.records import (
    MAX_INTERVALS_PER_ANSWER,
    RETENTION_SECONDS,
    GatewayHistory,
    Interval,
    IntervalKey,
    Lifetime,
    Outage,
    OutageKey,
    Requests,
    Selection,
    Span,
)

FILE_NAME: Final = "outages.db"
MAX_PER_SUBJECT: Final = 500
"""The limit for each app, hostname and gateway."""
MAX_OUTAGES: Final = 300_000
MAX_INTERVALS_PER_APP: Final = 4_000
MAX_INTERVALS: Final = 500_000
MAX_PAST_APPS: Final = 100_000
_MAX_SPANS: Final = 200
"""The limit for `GatewayHistory.running`. The gaps between older spans count as running."""
_MAX_READ: Final = 20_000
"""The intervals that a query for several apps reads."""
_READ_MARGIN_SECONDS: Final = 86_400.0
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
CREATE TABLE IF NOT EXISTS intervals (
    app_id TEXT, tenant TEXT, start REAL, "end" REAL, reason TEXT,
    served INTEGER, failed INTEGER, abandoned INTEGER, vital INTEGER,
    paths TEXT, waited REAL, verdict TEXT,
    PRIMARY KEY (app_id, tenant, start, reason)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS intervals_by_tenant ON intervals (tenant, start);
CREATE TABLE IF NOT EXISTS apps (app_id TEXT PRIMARY KEY, tenant TEXT, since REAL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS apps_by_tenant ON apps (tenant, since);
CREATE TABLE IF NOT EXISTS past_apps (
    app_id TEXT, tenant TEXT, start REAL, "end" REAL, PRIMARY KEY (app_id, tenant, start)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS past_apps_by_tenant ON past_apps (tenant, start);
CREATE TABLE IF NOT EXISTS events (number INTEGER PRIMARY KEY, event BLOB);
CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, value);
"""
_SUBJECT: Final = "app_id = ? AND name = ? AND tenant = ?"
_APPS_SINCE: Final = "SELECT app_id, tenant, since AS start FROM apps"
_APP: Final = "app_id = ? AND tenant = ?"


@dataclass(slots=True, kw_only=True)
class Batch:
    """Changes that are written together.

    Attributes:
        intervals: None removes one.
        apps: The tenant of each app that is past its setup and since when, or None to remove it.
        events: JSON by event number.
        requests: The recent failed requests, as JSON.
        problems: The active and the recently resolved problems, as JSON.
    """

    outages: dict[OutageKey, Outage] = field(default_factory=dict)
    intervals: dict[IntervalKey, Interval | None] = field(default_factory=dict)
    apps: dict[str, tuple[str, float] | None] = field(default_factory=dict)
    past_apps: list[Lifetime] = field(default_factory=list)
    events: dict[int, bytes] = field(default_factory=dict)
    requests: bytes | None = None
    problems: bytes | None = None
    ending: Ending | None = None

    def followed_by(self, later: Batch) -> Batch:
        """Combine a batch that could not be written with the changes since."""
        return Batch(
            outages=self.outages | later.outages,
            intervals=self.intervals | later.intervals,
            apps=self.apps | later.apps,
            past_apps=[*self.past_apps, *later.past_apps][-MAX_PAST_APPS:],
            events=dict([*(self.events | later.events).items()][-MAX_EVENTS:]),
            requests=later.requests or self.requests,
            problems=later.problems or self.problems,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Previous:
    """What the previous process left.

    Attributes:
        interrupted: The outages that were ongoing, with `last_alive` as their end. Those of apps
            and hostnames stay open in the file, because they may have continued.
        apps: The tenant of each app that is past its setup, and since when.
    """

    ending: Ending
    last_alive: float
    recorded_since: float
    interrupted: Sequence[Outage]
    apps: dict[str, tuple[str, float]]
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
        """Open or create the history, and end the downtimes that the last process left open."""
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
                for table in ("outages", "intervals", "apps", "past_apps", "events", "notes"):
                    database.execute(f"DELETE FROM {table}")
                notes = {"gateway": gateway, "recorded_since": now}
                self._note(notes)
            ongoing = database.execute('SELECT * FROM outages WHERE "end" IS NULL')
            interrupted = [
                item._replace(end=max(item.start, last_alive))
                for item in map(Outage._make, ongoing)
            ]
            self._put(item for item in interrupted if not item.app_id)
            self._note({"ending": Ending.CRASHED.value})
        self._recorded_since = float(notes["recorded_since"])
        events = database.execute("SELECT event FROM events ORDER BY number")
        return Previous(
            ending=Ending(notes.get("ending", Ending.REPLACED)),
            last_alive=last_alive,
            recorded_since=self._recorded_since,
            interrupted=interrupted,
            apps={app: (tenant, since) for app, tenant, since in database.execute(_APPS_SINCE)},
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
            self._put_intervals(filter(None, batch.intervals.values()))
            database.executemany(
                f"DELETE FROM intervals WHERE {_APP} AND start = ? AND reason = ?",
                (key for key, interval in batch.intervals.items() if interval is None),
            )
            for app_id, known in batch.apps.items():
                if known is None:
                    database.execute("DELETE FROM apps WHERE app_id = ?", (app_id,))
                else:
                    database.execute("REPLACE INTO apps VALUES (?, ?, ?)", (app_id, *known))
            database.executemany("REPLACE INTO past_apps VALUES (?, ?, ?, ?)", batch.past_apps)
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

    def prune(
        self, now: float, max_outages: int = MAX_OUTAGES, max_intervals: int = MAX_INTERVALS
    ) -> None:
        """Delete what has expired, and then shrink the largest tenants' largest apps."""
        database = self._database
        with database:
            for table in ("outages", "intervals", "past_apps"):
                database.execute(f'DELETE FROM {table} WHERE "end" < ?', (now - RETENTION_SECONDS,))
            database.execute(
                'DELETE FROM past_apps WHERE "end" <= '
                '(SELECT "end" FROM past_apps ORDER BY "end" DESC LIMIT 1 OFFSET ?)',
                (MAX_PAST_APPS,),
            )
            for app, keep in self._cuts("outages", max_outages):
                self._trim(_APP, app, keep)
            query = "SELECT app_id, tenant FROM intervals GROUP BY 1, 2 HAVING count(*) > ?"
            for app in database.execute(query, (MAX_INTERVALS_PER_APP,)).fetchall():
                self._shrink(app, MAX_INTERVALS_PER_APP)
            for app, keep in self._cuts("intervals", max_intervals):
                self._shrink(app, keep)

    def find(self, selection: Selection, now: float = math.inf) -> GatewayHistory:
        """Return the newest selected records, with the downtime of gateways that concerned them."""
        owned, owners = _owned(selection)
        found: list[Outage] = []
        if names := selection.hostnames:
            where = f"name != '' AND name IN ({_placeholders(names)}) AND +app_id != ''"
            found += self._select(f"{where} AND {owned}", (*names, *owners), selection)
        history: dict[str, Any] = {}
        if selection.app_id or not names:
            where = f"{'app_id = ?' if selection.app_id else 'app_id != ?'} AND {owned}"
            values = (selection.app_id, *owners)
            found += self._select(f"{where} AND name = ''" if names else where, values, selection)
            history = self._find_requests(where, values, selection, found)
            running, apps = self._find_running(where, values, selection, now)
            history |= {"running": running, "apps": apps}
            if selection.tenants is None and not selection.app_id:
                running = [(0.0, math.inf)]
            if running:
                extent = running[0][0], running[-1][1]
                found += self._select("app_id = '' AND start BETWEEN ? AND ?", extent, selection)
        found.sort(key=lambda outage: outage.start, reverse=True)
        return GatewayHistory(
            outages=found[: selection.limit], recorded_since=self._recorded_since, **history
        )

    def _find_running(
        self, where: str, values: Sequence[object], selection: Selection, now: float
    ) -> tuple[list[Span], float]:
        """Return `running` and `apps` of a `GatewayHistory`."""
        since, until = selection.since, min(selection.until, now)
        query = f'SELECT start, "end" FROM past_apps WHERE {where}'
        past = self._database.execute(query, values).fetchall()
        first, app_seconds = self._database.execute(
            "SELECT min(start), total(max(0, ? - max(start, ?))) "
            f"FROM ({_APPS_SINCE}) WHERE {where}",
            (until, since, *values),
        ).fetchone()
        app_seconds += total_seconds(within(past, since, until))
        spans = union(past if first is None else [*past, (first, max(first, selection.until))])
        seconds = total_seconds(within(spans, since, until))
        # A span outside the period tells it apart from one about which nothing is known.
        spans = [span for span in spans if within([span], since, until)] or spans[-1:]
        if len(spans) > _MAX_SPANS:
            spans = [(spans[0][0], spans[-_MAX_SPANS][1]), *spans[1 - _MAX_SPANS :]]
        return spans, app_seconds / seconds if seconds else 0.0

    def _find_requests(
        self, where: str, values: Sequence[object], selection: Selection, periods: list[Outage]
    ) -> dict[str, Any]:
        """Return the fields of a `GatewayHistory` that come from intervals."""
        sums = self._database.execute(
            "SELECT total(served), total(failed), total(abandoned) FROM intervals "
            f'WHERE {where} AND start <= ? AND "end" >= ?',
            (*values, selection.until, selection.since),
        ).fetchone()
        # An outage is returned whole, although the selection may cover only a part of it.
        margin = math.inf if selection.app_id else _READ_MARGIN_SECONDS
        since, until = _extent(periods, selection.since, selection.until)
        query = f'{where} AND start <= ? AND "end" >= ? ORDER BY +start DESC LIMIT {_MAX_READ}'
        read = self._intervals(query, (*values, until + margin, since - margin))
        if len(read) == _MAX_READ and read[0].start > selection.until:
            # What came later must not crowd out the period itself.
            read = self._intervals(query, (*values, selection.until, since - margin))
        intervals = _for_answer(periods, read, selection.since, selection.until)
        complete_since = read[-1].start if len(read) == _MAX_READ else 0.0
        if len(intervals) > MAX_INTERVALS_PER_ANSWER:
            intervals.sort(key=lambda item: item.end, reverse=True)
            complete_since = max(complete_since, intervals[MAX_INTERVALS_PER_ANSWER].end)
        return {
            "intervals": intervals[:MAX_INTERVALS_PER_ANSWER],
            "requests": Requests._make(map(int, sums)),
            "complete_since": complete_since,
        }

    def _intervals(self, where: str, values: Sequence[object]) -> list[Interval]:
        rows = self._database.execute(f"SELECT * FROM intervals WHERE {where}", values)
        return [
            Interval._make((*row, tuple(json.loads(paths)), waited, verdict))
            for *row, paths, waited, verdict in rows
        ]

    def _put_intervals(self, intervals: Iterable[Interval]) -> None:
        self._database.executemany(
            f"REPLACE INTO intervals VALUES (:{', :'.join(Interval._fields)})",
            (item._asdict() | {"paths": json.dumps(item.paths)} for item in intervals),
        )

    def _cuts(self, table: str, capacity: int) -> Iterator[tuple[tuple[str, str], int]]:
        """Yield the apps that have more than their share of a table, with that share."""
        if self._database.execute(f"SELECT count(*) FROM {table}").fetchone()[0] <= capacity:
            return
        sizes: defaultdict[str, dict[str, int]] = defaultdict(dict)
        query = f"SELECT tenant, app_id, count(*) FROM {table} GROUP BY tenant, app_id"
        for tenant, app_id, count in self._database.execute(query):
            sizes[tenant][app_id] = count
        totals = {tenant: sum(apps.values()) for tenant, apps in sizes.items()}
        for tenant, share in fair_cuts(totals, capacity):
            for app_id, keep in fair_cuts(sizes[tenant], share):
                yield (app_id, tenant), keep

    def _shrink(self, app: tuple[str, str], keep: int) -> None:
        """Sum up an app's older intervals by hour, or else by day, and only then delete some."""
        database = self._database
        rows = database.execute(f"SELECT * FROM outages WHERE name = '' AND {_APP}", app)
        periods = list(map(Outage._make, rows))
        intervals = self._intervals(f"{_APP} ORDER BY start DESC", app)
        # The newest ones stay as they are, because their outage may not be decided yet.
        recent_since = intervals[int(keep * _NEWEST_SHARE)].start
        recent = [item for item in intervals if item.start > recent_since]
        for seconds in (3_600, 86_400):
            sums = condense(periods, intervals, partial(_bucket, seconds, recent_since))
            older = [item for item in sums if item.start <= recent_since]
            if len(recent) + len(older) <= keep:
                break
        older.sort(key=lambda item: (item.verdict == "outage", item.failed + item.abandoned))
        database.execute(f"DELETE FROM intervals WHERE {_APP} AND start <= ?", (*app, recent_since))
        self._put_intervals(older[::-1][: keep - len(recent)])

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


def _owned(selection: Selection) -> tuple[str, list[object]]:
    """Return the condition for the records that belong to the caller, and its values."""
    conditions = ["1"]
    values: list[object] = []
    if selection.tenants is not None:
        # The plus keeps SQLite from reading all records of a tenant to find those of one app.
        plus = "+" if selection.app_id or selection.hostnames else ""
        conditions.append(f"{plus}tenant IN ({_placeholders(selection.tenants)})")
        values += selection.tenants
    for tenant, (start, end) in selection.tenures.items():
        conditions.append("(+tenant != ? OR +start >= ? AND +start < ?)")
        values += tenant, start, end
    if selection.apps is not None:
        conditions.append(f"+app_id IN ({_placeholders(selection.apps)})")
        values += selection.apps
    return " AND ".join(conditions), values


def _for_answer(
    periods: Iterable[Outage], intervals: Iterable[Interval], since: float, until: float
) -> list[Interval]:
    """Return the intervals that matter for a period, or their sums if they are too many."""
    apps = defaultdict[tuple[str, str], tuple[list[Outage], list[Interval]]](lambda: ([], []))
    for interval in intervals:
        apps[interval.app_id, interval.tenant][1].append(interval)
    for period in periods:
        if not period.name and (app := (period.app_id, period.tenant)) in apps:
            apps[app][0].append(period)
    exact: list[Interval] = []
    summed: list[Interval] = []
    for own_periods, own in apps.values():
        start, end = _extent(own_periods, since, until)
        sums = _within(condense(own_periods, own), start, end)
        outages = [item for item in sums if item.verdict == "outage"]
        exact += _within(own, *_extent(outages, start, end))
        summed += sums if outages else ()
    return exact if len(exact) <= MAX_INTERVALS_PER_ANSWER else summed


def _extent(
    records: Sequence[Outage | Interval], since: float, until: float
) -> tuple[float, float]:
    """Widen a period until it includes some records."""
    ends = (math.inf if item.end is None else item.end for item in records)
    return min([since, *(item.start for item in records)]), max([until, *ends])


def _within(intervals: Iterable[Interval], since: float, until: float) -> list[Interval]:
    """Return the intervals that can be part of an outage which overlaps a period."""
    since -= QUIET_SECONDS
    until += QUIET_SECONDS
    return [item for item in intervals if item.end >= since and item.start <= until]


def _bucket(seconds: int, recent_since: float, interval: Interval) -> float | None:
    return None if interval.start > recent_since else interval.start // seconds


def _seconds(outage: Outage) -> float:
    return float("inf") if outage.end is None else outage.end - outage.start


def _placeholders(values: Collection[object]) -> str:
    return ", ".join("?" * len(values))
