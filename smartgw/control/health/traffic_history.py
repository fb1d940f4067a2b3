"""Traffic time series: 15 minutes by app and host, and an hour for the gateway (contract 17.12).

Each ten-second step stores four numbers per row, so 2,000 rows take 3 MB. Steps are added in slices
to avoid stalling requests.
"""

import heapq
from array import array
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.base.telemetry.traffic_counts import HostCounts, TrafficCounts, quantile_ms

STEPS: Final = 90
GATEWAY_STEPS: Final = 360
MAX_ROWS: Final = 2000
ROWS_PER_SLICE: Final = 50
"""The number of rows updated before yielding to the event loop."""
_CELLS: Final = ("requests", "failed", "median_ms", "p95_ms")
_GATEWAY_ROW: Final = ""
"""The placeholder app id for gateway-wide rows."""

RowKey = tuple[str, str | None]
"""App id and host id; None for all hosts. For errors, app id and reason."""


def is_failure(reason: str) -> bool:
    """Return whether a gateway error counts as a failed request for the app."""
    return reason not in (Reason.RATE_LIMITED, Reason.HTTPS_REQUIRED)


class RecentRows:
    """A bounded table of time series, with `width` numbers per step, starting with a count.

    When the table is full, the rows with the lowest counts are evicted.
    """

    def __init__(self, steps: int, width: int, max_rows: int) -> None:
        self._steps = steps
        self._width = width
        self._max_rows = max_rows
        self._rows: dict[RowKey, array[float]] = {}
        self._sums: dict[RowKey, float] = {}
        self._filled_steps = 0

    def add(self, step: Mapping[RowKey, Sequence[float]]) -> Iterator[None]:
        """Append a step, yielding after each slice. Rows whose counts are all zero are dropped."""
        self._filled_steps = min(self._filled_steps + 1, self._steps)
        zeros = (0.0,) * self._width
        for number, key in enumerate([*self._rows.keys() | step.keys()], 1):
            row = self._rows.get(key) or self._rows.setdefault(key, self._empty())
            numbers = step.get(key, zeros)
            self._sums[key] = self._sums.get(key, 0) + numbers[0] - row[0]
            if self._sums[key]:
                del row[: self._width]
                row.extend(numbers)
            else:
                self._drop(key)
            if number % ROWS_PER_SLICE == 0:
                yield
        if (excess := len(self._rows) - self._max_rows) > 0:
            for key in heapq.nsmallest(excess, self._sums, key=self._sums.__getitem__):
                self._drop(key)

    def columns(self, key: RowKey) -> list[list[float]]:
        """Return a row's series by column, oldest first. An unknown row is all zeros."""
        row = self._rows.get(key) or self._empty()
        first = self._width * (self._steps - self._filled_steps)
        return [
            [round(value, 1) for value in row[first + n :: self._width]] for n in range(self._width)
        ]

    def sums(self, column: int, steps: int) -> Iterator[tuple[RowKey, int]]:
        """Yield each row's sum of a column over the last `steps` steps."""
        for key, row in self._rows.items():
            yield key, int(sum(row[column - steps * self._width :: self._width]))

    def names(self, app_id: str) -> list[str]:
        """Return the host ids or error reasons recorded for an app."""
        return sorted(name for app, name in self._rows if app == app_id and name is not None)

    def _empty(self) -> "array[float]":
        return array("f", bytes(4 * self._width * self._steps))

    def _drop(self, key: RowKey) -> None:
        del self._rows[key], self._sums[key]


class TrafficHistory:
    """The traffic time series of apps, hosts and the gateway."""

    def __init__(self) -> None:
        self._apps = RecentRows(STEPS, len(_CELLS), MAX_ROWS)
        self._errors = RecentRows(STEPS, 1, MAX_ROWS)
        self._gateway = RecentRows(GATEWAY_STEPS, len(_CELLS), 1)
        self._gateway_errors = RecentRows(GATEWAY_STEPS, 1, len(Reason))

    def add(self, step: TrafficCounts, requests: int, failed: int) -> Iterator[None]:
        """Append a step, yielding after each slice.

        `requests` and `failed` are the gateway's total and 5xx counts. The 4xx errors that count as
        failures for an app are added to `failed`.
        """
        apps: dict[str, HostCounts] = {}
        gateway_total = HostCounts()
        rows: dict[RowKey, Sequence[float]] = {}
        for number, ((app_id, host_id), counts) in enumerate(step.hosts.items(), 1):
            rows[app_id, host_id] = _cells(counts)
            apps.setdefault(app_id, HostCounts()).add(counts)
            gateway_total.add(counts)
            if number % ROWS_PER_SLICE == 0:
                yield
        errors: dict[RowKey, Sequence[float]] = {}
        reasons: dict[RowKey, Sequence[float]] = {}
        for (app_id, reason), count in step.errors.items():
            errors[app_id, reason] = (count,)
            reasons[_GATEWAY_ROW, reason] = (reasons.get((_GATEWAY_ROW, reason), (0,))[0] + count,)
            if app_id in apps and is_failure(reason):
                apps[app_id].failed += count
                if ERROR_SPECS[Reason(reason)].status < 500:
                    failed += count
        for number, (app_id, counts) in enumerate(apps.items(), 1):
            rows[app_id, None] = _cells(counts)
            if number % ROWS_PER_SLICE == 0:
                yield
        gateway_total.requests = requests
        gateway_total.failed = failed
        yield from self._apps.add(rows)
        yield from self._errors.add(errors)
        yield from self._gateway.add({(_GATEWAY_ROW, None): _cells(gateway_total)})
        yield from self._gateway_errors.add(reasons)

    def for_app(self, app_id: str, host_id: str | None = None) -> dict[str, Any]:
        """Return the time series of an app or of one of its hosts, oldest first."""
        return _series_json(self._apps, self._errors, (app_id, host_id))

    def failure_counts(
        self, apps: Collection[str] | None, steps: int, extra_reasons: Collection[Reason]
    ) -> tuple[int, int]:
        """Return total and failed requests over the last steps.

        A request failed if it ended with a 5xx status or a reason in `extra_reasons`. If `apps` is
        None, all apps are included.
        """

        def totals(rows: RecentRows, column: int) -> Iterator[tuple[str | None, int]]:
            sums = rows.sums(column, steps)
            return ((name, count) for (app, name), count in sums if apps is None or app in apps)

        failure_reasons = {
            *extra_reasons,
            *(reason for reason, spec in ERROR_SPECS.items() if spec.status >= 500),
        }
        requests = sum(count for host, count in totals(self._apps, 0) if host is None)
        failed = sum(count for host, count in totals(self._apps, 1) if host is not None)
        return requests, failed + sum(
            count
            for error_reason, count in totals(self._errors, 0)
            if error_reason in failure_reasons
        )

    def for_gateway(self) -> dict[str, Any]:
        """Return the gateway's time series, oldest first."""
        return _series_json(self._gateway, self._gateway_errors, (_GATEWAY_ROW, None))


def _cells(counts: HostCounts) -> tuple[float, ...]:
    times = counts.times
    return counts.requests, counts.failed, quantile_ms(times, 0.5), quantile_ms(times, 0.95)


def _series_json(rows: RecentRows, errors: RecentRows, key: RowKey) -> dict[str, Any]:
    app_id, host_id = key
    reasons = errors.names(app_id) if host_id is None else ()
    return {
        **dict(zip(_CELLS, rows.columns(key), strict=True)),
        "errors": {reason: errors.columns((app_id, reason))[0] for reason in reasons},
    }
