"""Turns one gateway's traffic counts into the last minute and the history. Times are Unix seconds.

Methods that return an iterator do their work in small parts, between which the caller may yield to
the event loop.
"""

import json
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final

from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.features.insights.history import ENTERED, HANDLED, TIERS, History, SeriesKey
from smartgw.features.insights.tally import Tally

STEP_SECONDS: Final = TIERS[0].seconds
MINUTE_STEPS: Final = 6
MAX_ROWS_PER_STEP: Final = 20_000
"""Limits the apps, hosts and errors of a step. Further traffic still counts toward the totals."""
_OWN_API: Final = ""
"""The app id of the gateway's own hostnames, where an open dashboard would measure itself."""
_TRIM_SECONDS: Final = 60.0
_FORMAT: Final = f"smartgw-traffic/1/{sys.byteorder}"


@dataclass(slots=True)
class Step:
    """The traffic of ten seconds.

    Attributes:
        series: The requests by series. Tenants and apps have only those that entered here.
        hosts: The requests that each local host received, by host and app.
        errors: The gateway's errors, by app and reason.
        recorded: The series that have been added to the history.
        rows: The number of rows that count toward `MAX_ROWS_PER_STEP`.
    """

    series: dict[SeriesKey, Tally] = field(default_factory=lambda: {HANDLED: Tally()})
    hosts: dict[str, dict[SeriesKey, Tally]] = field(default_factory=dict)
    errors: dict[SeriesKey, Counter[str]] = field(default_factory=dict)
    recorded: set[SeriesKey] = field(default_factory=set)
    rows: int = 0

    def add_series(self, key: SeriesKey, tally: Tally) -> None:
        """Count requests in a series."""
        if key not in self.series:
            if all(key) and not self._take_row():
                return
            self.series[key] = Tally()
        self.series[key].add(tally)

    def add_host(self, host_id: str, app: SeriesKey, tally: Tally) -> None:
        """Count an app's requests on a host."""
        if app in self.hosts.get(host_id, ()):
            self.hosts[host_id][app].add(tally)
        elif self._take_row():
            self.hosts.setdefault(host_id, {})[app] = tally

    def add_errors(self, app: SeriesKey, reason: str, count: int) -> None:
        """Count gateway errors."""
        if app in self.errors or self._take_row():
            self.errors.setdefault(app, Counter())[reason] += count

    def _take_row(self) -> bool:
        self.rows += 1
        return self.rows <= MAX_ROWS_PER_STEP


def minute_seconds(now: float) -> float:
    """Return the length of the "last minute", whose newest step is still in progress."""
    return (MINUTE_STEPS - 1) * STEP_SECONDS + now % STEP_SECONDS


class Recorder:
    """The recent traffic and the history of the gateway `name`."""

    def __init__(self, name: str) -> None:
        self.history = History()
        self._name = name
        self._steps: defaultdict[int, Step] = defaultdict(Step)
        self._trimmed_at = 0.0

    # ---- recording ----

    def add(
        self, counts: TrafficCounts, now: float, tenant_of: Callable[[str], str]
    ) -> Iterator[None]:
        """Add counts to the current step. `tenant_of` is used for apps without a known tenant."""

        def key_of(app_id: str) -> SeriesKey:
            return counts.tenants.get(app_id) or tenant_of(app_id), app_id

        step = self._steps[_step_at(now)]
        for (app_id, host_id), host_counts in counts.hosts.items():
            if app_id == _OWN_API:
                continue
            app = key_of(app_id)
            handled = Tally.of(host_counts)
            step.add_series(HANDLED, handled)
            entered = handled
            # The gateway that forwarded a request has counted it, as the client experienced it.
            if (received := counts.received.get((app_id, host_id))) is not None:
                entered = Tally.of(host_counts)
                entered.add(Tally.of(received), sign=-1)
            if entered.requests:
                for key in (ENTERED, (app[0], ""), app):
                    step.add_series(key, entered)
            if host_id:
                step.add_host(host_id, app, handled)
            yield
        for (app_id, host_id), count in counts.unanswered.items():
            if app_id != _OWN_API:
                step.add_host(host_id, key_of(app_id), Tally(requests=count, failed=count))
            yield
        for (app_id, reason), count in counts.errors.items():
            if app_id != _OWN_API:
                step.add_errors(key_of(app_id), reason, count)
            yield

    def update_history(self, now: float) -> Iterator[None]:
        """Add the completed steps to the history, and drop what has expired."""
        for number in sorted(self._steps.keys() - {_step_at(now)}):
            step = self._steps[number]
            if len(step.recorded) < len(step.series):
                for key, tally in step.series.items():
                    if key not in step.recorded:
                        self.history.add(key, number * STEP_SECONDS, tally)
                        step.recorded.add(key)
                    yield
            if number not in _minute_at(now):
                del self._steps[number]
        if self.history.is_full or abs(now - self._trimmed_at) >= _TRIM_SECONDS:
            self._trimmed_at = now
            yield from self.history.trim(now)

    # ---- reading ----

    def minute(self, now: float) -> list[Step]:
        """Return the steps of the last minute."""
        return [self._steps[number] for number in _minute_at(now) if number in self._steps]

    def records(self, key: SeriesKey, tier: int) -> Iterator[tuple[int, list[int]]]:
        """Return the steps of a series with their packed tallies, including the current step."""
        unrecorded = [
            (number * STEP_SECONDS // TIERS[tier].seconds, step.series[key].pack())
            for number, step in self._steps.items()
            if key in step.series and key not in step.recorded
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
                yield from map(json.dumps, _step_rows(number, step))

    def restore(self, lines: Sequence[bytes]) -> Iterator[None]:
        """Load the output of `dump` into an empty recorder.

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
                case ["series", number, [tenant, app_id], packed, is_recorded]:
                    self._steps[number].add_series((tenant, app_id), Tally.unpack(packed))
                    if is_recorded:
                        self._steps[number].recorded.add((tenant, app_id))
                case ["host", number, [tenant, app_id], host_id, packed]:
                    self._steps[number].add_host(host_id, (tenant, app_id), Tally.unpack(packed))
                case ["errors", number, [tenant, app_id], reason, count]:
                    self._steps[number].add_errors((tenant, app_id), reason, count)
            yield


def _step_rows(number: int, step: Step) -> Iterator[list[Any]]:
    for key, tally in step.series.items():
        yield ["series", number, key, tally.pack(), key in step.recorded]
    for host_id, apps in step.hosts.items():
        for key, tally in apps.items():
            yield ["host", number, key, host_id, tally.pack()]
    for key, errors in step.errors.items():
        for reason, count in errors.items():
            yield ["errors", number, key, reason, count]


def _step_at(now: float) -> int:
    return int(now) // STEP_SECONDS


def _minute_at(now: float) -> range:
    current = _step_at(now)
    return range(current - MINUTE_STEPS + 1, current + 1)
