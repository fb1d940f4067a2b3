"""Turns one gateway's traffic counts into the last minute and the history, in Unix time."""

import json
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import StrEnum, auto
from itertools import chain
from typing import Final, NamedTuple

from smartgw.base.errors import ROUTING_ERRORS
from smartgw.base.table_quota import TableQuota
from smartgw.features.traffic.history import ENTERED, HANDLED, TIERS, History, SeriesKey, Tier
from smartgw.features.traffic.tally import Tally
from smartgw.telemetry.traffic_counts import MAX_KEYS, TrafficCounts

STEP_SECONDS: Final = TIERS[0].seconds
MINUTE_STEPS: Final = 6
MINUTE_SECONDS: Final = MINUTE_STEPS * STEP_SECONDS
MAX_ROWS_PER_STEP: Final = 10_000
"""Limits a tenant's rows in each table. Further traffic still counts toward the totals."""
OWN_API: Final[SeriesKey] = ("", "")
"""The gateway's own hostnames. They are not traffic, or an open dashboard would measure itself."""
_BASELINE_TIER: Final = Tier(60, 60)
_BASELINE_BYTES: Final = 8 << 20
_PARTS_BYTES: Final = 4 << 20
_TRIM_SECONDS: Final = 60.0
_FORMAT: Final = f"smartgw-traffic/1/{sys.byteorder}"


class TallyTable(StrEnum):
    """What is counted for a series."""

    TOTAL = auto()
    """The requests for the history. Tenants and apps have only those that entered here."""
    HEALTH = auto()
    """All requests, for baselines. They are not timed, and routing errors are failures."""
    HOSTS = auto()
    """The requests that local hosts served, by host."""
    UNANSWERED = auto()
    """The requests to which a host did not respond, by host."""
    ERRORS = auto()
    """The gateway's errors that clients got, by reason."""
    RATE_LIMITED = auto()
    """The requests over a rate limit, by client."""
    FORWARDS = auto()
    """The requests that other clusters served, by cluster. Only `HANDLED` has these."""
    DEPLOYMENTS = auto()
    """A catalog's calls by `deployment_name`, timed until the first token."""


def deployment_name(model: str, deployment_id: str) -> str:
    """Return the name of a row in `TallyTable.DEPLOYMENTS`. IDs are unique only within a model."""
    return f"{deployment_id} {model}"


Part = tuple[TallyTable, str]
"""Narrows a series to one row of a table, such as a host or an error reason."""


def part_key(key: SeriesKey, part: Part) -> SeriesKey:
    """Return the key of a part of a series in a `History`."""
    return key[0], "\n".join((key[1], *part))


class TallyKey(NamedTuple):
    """Identifies a tally. `name` is a host, reason, client or cluster, depending on the table."""

    table: TallyTable
    key: SeriesKey
    name: str = ""


@dataclass(slots=True)
class Step:
    """The traffic of ten seconds. `recorded` has the series that were added to the history."""

    rows: dict[TallyKey, Tally] = field(default_factory=dict)
    recorded: set[SeriesKey] = field(default_factory=set)
    is_recorded: bool = False
    quotas: dict[TallyTable, TableQuota] = field(default_factory=dict)

    def add(self, row: TallyKey, tally: Tally) -> bool:
        """Add a tally to a row. Return False if the row's tenant has too many rows."""
        if row not in self.rows:
            is_total = not row.name and not all(row.key)
            if not is_total and not self._take_row(row.table, tenant=row.key[0]):
                return False
            self.rows[row] = Tally()
        self.rows[row].add(tally)
        return True

    def _take_row(self, table: TallyTable, tenant: str) -> bool:
        if table not in self.quotas:
            capacity = MAX_KEYS if table is TallyTable.RATE_LIMITED else MAX_ROWS_PER_STEP
            self.quotas[table] = TableQuota(capacity)
        if not self.quotas[table].available(tenant):
            return False
        self.quotas[table].add(tenant)
        return True


class Minute:
    """The running sum of the last minute's steps. Rows without traffic are removed."""

    def __init__(self) -> None:
        self._tables: dict[TallyTable, dict[SeriesKey, dict[str, Tally]]] = defaultdict(dict)

    def add(self, row: TallyKey, tally: Tally, sign: int = 1) -> None:
        """Add a tally to a row, or subtract it with a `sign` of -1."""
        rows = self._tables[row.table].setdefault(row.key, {})
        total = rows.setdefault(row.name, Tally())
        total.add(tally, sign)
        if not total.requests and not total.failed:
            del rows[row.name]
        if not rows:
            del self._tables[row.table][row.key]

    def forget(self, is_gone: Callable[[SeriesKey], bool]) -> None:
        """Drop some series."""
        for table in self._tables.values():
            for key in list(table):
                if is_gone(key):
                    del table[key]

    def series(self, table: TallyTable) -> list[SeriesKey]:
        """Return the series that have rows in a table."""
        return list(self._tables[table])

    def rows(self, table: TallyTable, key: SeriesKey) -> Mapping[str, Tally]:
        """Return the rows of a series by name."""
        return self._tables[table].get(key, {})

    def counts(self, table: TallyTable, key: SeriesKey) -> Counter[str]:
        """Return the number of requests in each row of a series."""
        return Counter({name: tally.requests for name, tally in self.rows(table, key).items()})

    def total(self, table: TallyTable, key: SeriesKey) -> Tally:
        """Return the sum of the rows of a series."""
        return Tally.sum(self.rows(table, key).values())


class Recorder:
    """The recent traffic and the history of the gateway `name`.

    Args:
        tenant_of: Returns the current tenant of an app.
    """

    def __init__(self, name: str, tenant_of: Callable[[str], str]) -> None:
        self._name = name
        self._tenant_of = tenant_of
        self.clear()

    def clear(self) -> None:
        """Forget all traffic."""
        self.minute = Minute()
        self._expired = Minute()
        self._expired_step = 0
        self.history = History()
        self.parts = History(_PARTS_BYTES, TIERS[:1])
        self._baselines = History(_BASELINE_BYTES, (_BASELINE_TIER,))
        self._steps: defaultdict[int, Step] = defaultdict(Step)
        self._trimmed_at = 0.0

    def key_of(self, app_id: str, tenant: str | None = None) -> SeriesKey:
        """Return the series of an app, by default under its current tenant."""
        return (tenant or self._tenant_of(app_id), app_id) if app_id else OWN_API

    # ---- recording ----

    def add(self, counts: TrafficCounts, now: float) -> None:
        """Add counts to the current step, complete earlier steps, and drop what has expired."""
        for number in sorted(self._steps.keys() - {_step_at(now)}):
            self._record_step(number)
            if number not in _minute_at(now):
                self._expire_step(number)
        for row, tally in self._rows_of(counts):
            self._count(_step_at(now), row, tally)
        histories = (self.history, self.parts, self._baselines)
        is_full = any(history.is_full for history in histories)
        if is_full or abs(now - self._trimmed_at) >= _TRIM_SECONDS:
            self._trimmed_at = now
            for history in histories:
                history.trim(now)

    def forget(self, apps: Set[str], tenants: Set[str]) -> None:
        """Drop the series of deleted apps and tenants. The totals above them stay as they are."""

        def is_gone(key: SeriesKey) -> bool:
            tenant, name = key
            return bool(tenant) and (tenant in tenants or name.partition("\n")[0] in apps)

        for series in (self.minute, self._expired, self.history, self.parts, self._baselines):
            series.forget(is_gone)
        for step in self._steps.values():
            for row in list(step.rows):
                if is_gone(row.key):
                    del step.rows[row]

    def _rows_of(self, counts: TrafficCounts) -> Iterator[tuple[TallyKey, Tally]]:
        def key_of(app_id: str) -> SeriesKey:
            return self.key_of(app_id, counts.tenants.get(app_id))

        yield TallyKey(TallyTable.TOTAL, HANDLED), Tally()  # shows that the gateway was running
        for (app_id, host_id), host in counts.hosts.items():
            app = key_of(app_id)
            handled = Tally.of(host)
            health = Tally(handled.requests, handled.failed)
            yield TallyKey(TallyTable.HEALTH, app), health
            if app == OWN_API:
                continue
            yield TallyKey(TallyTable.HEALTH, HANDLED), health
            yield TallyKey(TallyTable.TOTAL, HANDLED), handled
            entered = Tally.of(host)
            # The gateway that forwarded a request has counted it, as the client experienced it.
            if (received := counts.received.get((app_id, host_id))) is not None:
                entered.add(Tally.of(received), sign=-1)
            if entered.requests:
                for key in (ENTERED, (app[0], ""), app):
                    yield TallyKey(TallyTable.TOTAL, key), entered
            if host_id:
                yield TallyKey(TallyTable.HOSTS, app, host_id), handled
        for (app_id, host_id), count in counts.unanswered.items():
            yield (
                TallyKey(TallyTable.UNANSWERED, key_of(app_id), host_id),
                Tally(count, failed=count),
            )
        for (app_id, reason), count in counts.errors.items():
            if (own := count - counts.returned.get((app_id, reason), 0)) > 0:
                yield TallyKey(TallyTable.ERRORS, key_of(app_id), reason), Tally(own)
            if reason in ROUTING_ERRORS:
                for key in (HANDLED, key_of(app_id)):
                    yield TallyKey(TallyTable.HEALTH, key), Tally(failed=count)
        for (app_id, client), count in counts.refused.items():
            yield TallyKey(TallyTable.RATE_LIMITED, key_of(app_id), client), Tally(count)
        for cluster, count in counts.forwards.items():
            yield TallyKey(TallyTable.FORWARDS, HANDLED, cluster), Tally(count)
        for (app_id, model, deployment_id), calls in counts.deployments.items():
            name = deployment_name(model, deployment_id)
            yield TallyKey(TallyTable.DEPLOYMENTS, key_of(app_id), name), Tally.of(calls)

    def _count(self, number: int, row: TallyKey, tally: Tally) -> None:
        if self._steps[number].add(row, tally):
            self.minute.add(row, tally)

    def _record_step(self, number: int) -> None:
        step = self._steps[number]
        if step.is_recorded:
            return
        for row, tally in step.rows.items():
            if row.table is TallyTable.TOTAL and row.key not in step.recorded:
                self.history.add(row.key, number * STEP_SECONDS, tally)
                step.recorded.add(row.key)
            for key in _part_keys(row):
                self.parts.add(key, number * STEP_SECONDS, tally)
        step.is_recorded = True

    def _expire_step(self, number: int) -> None:
        """Move a step out of the last minute and into the baselines."""
        self._expired = Minute()
        self._expired_step = number
        for row, tally in self._steps.pop(number).rows.items():
            self.minute.add(row, tally, sign=-1)
            self._expired.add(row, tally)
            if row.table is TallyTable.HEALTH:
                self._baselines.add(row.key, number * STEP_SECONDS, tally)
            elif row.table is TallyTable.DEPLOYMENTS:
                key = part_key(row.key, (row.table, row.name))
                self._baselines.add(key, number * STEP_SECONDS, tally)

    # ---- reading ----

    def full_minute(self, now: float) -> Sequence[tuple[Minute, float]]:
        """Return the sums that make up the last 60 seconds, each with the share that counts.

        The newest step of `minute` is still in progress, so a part of the step before it fills in.
        """
        overlap = (self._expired_step + 1) * STEP_SECONDS - (now - MINUTE_SECONDS)
        if not 0 < overlap <= STEP_SECONDS:
            return ((self.minute, 1.0),)
        return (self.minute, 1.0), (self._expired, overlap / STEP_SECONDS)

    def baseline(self, key: SeriesKey, since: float = 0.0) -> Tally:
        """Return the sum of `TallyTable.HEALTH` over up to an hour before the last minute."""
        first = since // _BASELINE_TIER.seconds
        records = self._baselines.records(key, tier=0)
        return Tally.sum(Tally.unpack(packed) for step, packed in records if step >= first)

    def deployment_hour(self, key: SeriesKey, name: str, now: float) -> Tally:
        """Return the last hour of a row in `TallyTable.DEPLOYMENTS`."""
        total = self.baseline(part_key(key, (TallyTable.DEPLOYMENTS, name)), since=now - 3600)
        total.add(self.minute.rows(TallyTable.DEPLOYMENTS, key).get(name, Tally()))
        return total

    def records(self, key: SeriesKey, tier: int) -> Iterator[tuple[int, list[int]]]:
        """Return the steps of a series with their packed tallies, including the current step."""
        row = TallyKey(TallyTable.TOTAL, key)
        unrecorded = [
            (number * STEP_SECONDS // TIERS[tier].seconds, step.rows[row].pack())
            for number, step in self._steps.items()
            if row in step.rows and key not in step.recorded
        ]
        return chain(self.history.records(key, tier), unrecorded)

    # ---- saving ----

    def dump(self, *, with_minute: bool) -> Iterator[str]:
        """Yield lines of JSON for `restore`.

        Args:
            with_minute: Include the last minute, which matters only if a successor is waiting.
        """
        header = {"format": _FORMAT, "gateway": self._name, "evicted_at": self.history.evicted_at}
        yield json.dumps(header)
        for series in self.history.dump():
            yield json.dumps(["history", series])
        if with_minute:
            for number, step in self._steps.items():
                for row, tally in step.rows.items():
                    yield json.dumps(
                        ["minute", number, row, tally.pack(), row.key in step.recorded]
                    )

    def restore(self, lines: Sequence[bytes]) -> Iterator[None]:
        """Load the output of `dump` into an empty recorder, one line in each step.

        Raises:
            ValueError, LookupError, TypeError: The lines are malformed, or not this gateway's.
        """
        header = json.loads(lines[0])
        if header["format"] != _FORMAT:
            raise ValueError("it was written by an incompatible version")
        if header["gateway"] != self._name:
            # Two gateways that start from copies of one directory would count its traffic twice.
            raise ValueError(f"it belongs to the gateway {header['gateway']}")
        self.history.evicted_at = header["evicted_at"]
        for line in lines[1:]:
            match json.loads(line):
                case ["history", series]:
                    self.history.restore(series)
                case ["minute", number, [table, [tenant, app_id], name], packed, is_recorded]:
                    row = TallyKey(TallyTable(table), (tenant, app_id), name)
                    self._count(number, row, Tally.unpack(packed))
                    if is_recorded:
                        self._steps[number].recorded.add(row.key)
            yield


def _part_keys(row: TallyKey) -> Iterator[SeriesKey]:
    if row.table in (TallyTable.HOSTS, TallyTable.UNANSWERED):
        yield part_key(row.key, (TallyTable.HOSTS, row.name))
    elif row.table is TallyTable.ERRORS:
        for key in {row.key, (row.key[0], ""), HANDLED}:
            yield part_key(key, (TallyTable.ERRORS, row.name))


def _step_at(now: float) -> int:
    return int(now) // STEP_SECONDS


def _minute_at(now: float) -> range:
    current = _step_at(now)
    return range(current - MINUTE_STEPS + 1, current + 1)
