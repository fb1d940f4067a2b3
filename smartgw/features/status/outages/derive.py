"""Derives outages from what the gateways have stored. Times are Unix seconds.

An outage of an app is a run of evidence that it failed: periods in which its status was down, and
intervals in which a significant share of its requests failed. The rules compare failures with the
requests that were served, and not with time, so they hold at any request rate.
"""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from smartgw.features.status.outages.records import (
    INTENDED,
    MANY_URLS,
    SEVERITY,
    GatewayHistory,
    Interval,
    Outage,
    OutageState,
    Requests,
    Verdict,
)
from smartgw.features.status.outages.witnesses import witnessed
from smartgw.telemetry.app_outcomes import ABANDONED, APP_ERROR

QUIET_SECONDS: Final = 1_200.0
"""Failures with no request between them belong to one outage if they are at most this far apart."""
RECOVERY_SECONDS: Final = 60.0
"""An app has recovered if it serves a request in the middle of this long without a failure."""
DETECTION_SECONDS: Final = 15.0
"""How long requests can fail before a health check or a report changes the status."""
_SKEW_SECONDS: Final = 2.0
"""Two gateways notice the same change at slightly different times."""
_COUNTING_SECONDS: Final = 3.0
"""How long after its end a request may be counted."""
_FAILING_SHARE: Final = 0.05
_DOWN_SHARE: Final = 0.75
_VITAL_SHARE: Final = 0.2
_MIN_FAILURES: Final = 5
_QUIET_FAILURES_SECONDS: Final = 10.0
"""Two failures are enough if they are this far apart, and no more requests than that succeeded."""
_URL_FAILURES_PER_MINUTE: Final = 10
"""Fewer failures of URLs that have never worked are a crawler's."""
_CAUSES: Final = {
    APP_ERROR: "because the app returned a 5xx status",
    ABANDONED: "because clients gave up waiting for a response",
}
_OTHERS_RAN: Final = "Other gateways kept running, so only the clients of this one were affected."


class Derived(NamedTuple):
    """An outage as all gateways together saw it.

    Attributes:
        gateways: Those that saw it, or that were down.
        requests: Their requests during the outage. `outage.failed` is included.
        loss: The share of its duration that counts as unavailable.
    """

    outage: Outage
    gateways: Sequence[str]
    requests: Requests
    loss: float


class _Seen[T](NamedTuple):
    gateway: str
    record: T


@dataclass(slots=True, eq=False)
class _Run:
    """Evidence that belongs to one outage, if it turns out to be enough.

    Attributes:
        failing: The intervals that are part of the evidence.
        counted: All intervals whose requests belong to the outage.
        last_failing: The one of `failing` that ends last.
        status_end: When the last of `periods` ends.
    """

    start: float
    end: float
    periods: list[_Seen[Outage]] = field(default_factory=list)
    failing: list[Interval] = field(default_factory=list)
    counted: list[_Seen[Interval]] = field(default_factory=list)
    last_failing: Interval | None = None
    status_end: float = -math.inf
    is_ongoing: bool = False

    @property
    def requests(self) -> Requests:
        return Requests.of([seen.record for seen in self.counted])


def derive(
    histories: Mapping[str, GatewayHistory], now: float, missing: Collection[str] = ()
) -> list[Derived]:
    """Return each outage once, however many gateways saw it, newest first.

    Args:
        missing: The gateways that did not answer.
    """
    periods = defaultdict[tuple[str, str, str], list[_Seen[Outage]]](list)
    intervals = defaultdict[tuple[str, str, str], list[_Seen[Interval]]](list)
    downtimes = []
    for gateway, outage in witnessed(histories, now):
        periods[outage.app_id, outage.name, outage.tenant].append(_Seen(gateway, outage))
    for gateway, history in histories.items():
        for interval in history.intervals:
            intervals[interval.app_id, "", interval.tenant].append(_Seen(gateway, interval))
        for outage in history.outages:
            if outage.app_id:
                continue
            if outage.name == gateway or not _knows_better(histories.get(outage.name), outage):
                downtimes.append(_Seen(outage.name, outage))
    found = [
        _describe(run, now)
        for subject in periods.keys() | intervals.keys()
        for run in _outages(periods[subject], intervals[subject], now)
    ]
    for run in _runs(downtimes, ()):
        existing = [name for name, item in histories.items() if item.recorded_since <= run.start]
        found.append(_describe_downtime(run, {*existing, *missing}, now))
    return sorted(found, key=lambda item: (item.outage.start, item.outage.key), reverse=True)


def condense(
    periods: Iterable[Outage],
    intervals: Sequence[Interval],
    bucket: Callable[[Interval], Hashable] = lambda _: None,
) -> list[Interval]:
    """Sum up one app's intervals at one gateway, so that the same outages follow from fewer.

    Args:
        bucket: Intervals stay apart unless this returns the same value for them.
    """
    runs = _outages(
        [_Seen("", item) for item in periods], [_Seen("", item) for item in intervals], math.inf
    )
    run_of = {seen.record.key: run for run in runs for seen in run.counted}
    ordered = sorted(intervals, key=lambda item: (item.reason == INTENDED, item.start))
    sums = []
    for (run, _, _), group in groupby(
        ordered, key=lambda item: (run_of.get(item.key), item.reason == INTENDED, bucket(item))
    ):
        total = reduce(Interval.plus, group)
        verdict: Verdict = "outage" if run is not None and total.reason else "stray"
        sums.append(total._replace(verdict=verdict))
    return sums


# ---- finding the outages of one app or hostname ----


def _outages(
    periods: Sequence[_Seen[Outage]], intervals: Sequence[_Seen[Interval]], now: float
) -> list[_Run]:
    chosen = [seen for seen in periods if seen.record.is_chosen]
    faults = [seen for seen in periods if not seen.record.is_chosen]
    intended = [seen for seen in intervals if seen.record.reason == INTENDED]
    requests = [seen for seen in intervals if seen.record.reason != INTENDED]
    runs = list(_runs(faults, [seen.record for seen in requests]))
    for seen in requests:
        if (run := _containing(runs, seen.record)) is not None:
            run.counted.append(seen)
    runs = [run for run in runs if run.periods or _is_enough(run)]
    if runs:
        served_at = max((seen.record.end for seen in requests if seen.record.served), default=0.0)
        runs[-1].is_ongoing = _is_still_failing(runs[-1], served_at, now)
    # Gateways see a change at different times, so a suspension and maintenance can overlap.
    maintenance = _runs((seen for seen in chosen if seen.record.is_maintenance), ())
    suspensions = _runs((seen for seen in chosen if not seen.record.is_maintenance), ())
    chosen_runs = sorted((*maintenance, *suspensions), key=lambda run: run.end)
    with_status = [run for run in runs if run.periods]
    for seen in intended:
        if run := _overlapping(chosen_runs, seen.record) or _overlapping(with_status, seen.record):
            run.counted.append(seen)
    return runs + chosen_runs


def _runs(periods: Iterable[_Seen[Outage]], intervals: Iterable[Interval]) -> Iterator[_Run]:
    """Group the evidence, in the order of time."""
    items: list[_Seen[Outage] | Interval] = [*periods, *intervals]
    items.sort(key=lambda item: item.start if isinstance(item, Interval) else item.record.start)
    run: _Run | None = None
    between: list[Interval] = []
    failed_until = -math.inf
    for item in items:
        if isinstance(item, Interval) and not _is_failing(item):
            if run is not None and _was_left_waiting(item, failed_until):
                run.end = max(run.end, item.end)
            else:
                between.append(item)
            continue
        record = item if isinstance(item, Interval) else item.record
        if run is None or not _continues(run, between, item):
            if run is not None:
                yield run
            run = _Run(record.start, record.start)
        if isinstance(item, Interval):
            run.failing.append(item)
            run.last_failing = max(item, run.last_failing or item, key=_end)
        else:
            run.periods.append(item)
            run.status_end = max(run.status_end, _end(record))
        failed_until = run.end = max(run.end, _end(record))
        between = []
    if run is not None:
        yield run


def _was_left_waiting(interval: Interval, failed_until: float) -> bool:
    """Return whether requests from before a recovery failed after it, among served ones."""
    sent = interval.start - interval.waited
    return (
        bool(interval.waited) and not interval.verdict and sent <= failed_until + DETECTION_SECONDS
    )


def _continues(run: _Run, between: Sequence[Interval], item: _Seen[Outage] | Interval) -> bool:
    """Return whether the next piece of evidence belongs to a run, given what was served between."""
    start = item.start if isinstance(item, Interval) else item.record.start
    gap = start - run.end
    if gap < 0:
        return True
    last = run.last_failing
    ends_with_status = last is None or last.end + _COUNTING_SECONDS < run.status_end
    if not isinstance(item, Interval):
        if not ends_with_status:
            return gap <= DETECTION_SECONDS
        return gap < _SKEW_SECONDS and all(item.gateway != seen.gateway for seen in run.periods)
    if last is None or ends_with_status:
        return gap <= DETECTION_SECONDS
    margin = RECOVERY_SECONDS / 2
    has_recovered = gap >= RECOVERY_SECONDS and any(
        other.served and other.end >= run.end + margin and other.start <= start - margin
        for other in between
    )
    served = sum(other.served for other in between if other.start >= run.end and other.end <= start)
    failures = min(_failures(last), _failures(item))
    is_frequent = failures >= _FAILING_SHARE * (failures + served)
    return gap <= QUIET_SECONDS and is_frequent and not has_recovered


def _failures(counts: Interval | Requests) -> int:
    """Visitors of a working app also abandon requests, such as long polls, but not most of them."""
    is_hanging = counts.abandoned > counts.served
    return counts.failed + (counts.abandoned if is_hanging else 0)


def _failed_share(counts: Interval | Requests) -> float:
    failures = _failures(counts)
    return failures / max(1, failures + counts.served)


def _is_failing(interval: Interval) -> bool:
    if interval.verdict:
        return interval.verdict == "outage"
    return _failed_share(interval) >= _FAILING_SHARE


def _is_enough(run: _Run) -> bool:
    """Return whether failed requests alone make an outage."""
    requests = run.requests
    failures = _failures(requests)
    seconds = run.end - run.start
    if not _is_whole_app(run):
        return failures >= _URL_FAILURES_PER_MINUTE * max(1.0, seconds / 60)
    if failures >= _MIN_FAILURES:
        return True
    return failures >= max(2, requests.served) and seconds >= _QUIET_FAILURES_SECONDS


def _is_whole_app(run: _Run) -> bool:
    vital = sum(item.vital for item in run.failing)
    failures = sum(item.failed + item.abandoned for item in run.failing)
    paths = {path for item in run.failing for path in item.paths}
    return vital >= _VITAL_SHARE * failures or len(paths) >= MANY_URLS


def _is_still_failing(run: _Run, served_at: float, now: float) -> bool:
    """Return whether an outage that only requests show may last. A status says that itself."""
    if run.periods:
        return False
    return now - run.end < RECOVERY_SECONDS and served_at - run.end < DETECTION_SECONDS


def _containing(runs: Sequence[_Run], interval: Interval) -> _Run | None:
    """Return the run that an interval lies in. Failures just outside of it are its own too."""
    is_edge = interval.reason and not interval.verdict and not _is_failing(interval)
    slack = _COUNTING_SECONDS if is_edge else 0.0
    index = bisect_left(runs, interval.end - slack, key=lambda run: run.end)
    if index < len(runs) and runs[index].start - slack <= interval.start:
        return runs[index]
    return None


def _overlapping(runs: Sequence[_Run], interval: Interval) -> _Run | None:
    index = bisect_left(runs, interval.start - _COUNTING_SECONDS, key=lambda run: run.end)
    if index < len(runs) and runs[index].start - _COUNTING_SECONDS <= interval.end:
        return runs[index]
    return None


# ---- describing them ----


def _describe(run: _Run, now: float) -> Derived:
    outage = _of_periods(run) if run.periods else _of_requests(run)
    requests = Requests.of([run.requests, Requests(failed=outage.failed)])
    share = _failed_share(requests)
    loss = 1.0 if share >= _DOWN_SHARE and outage.state != "read_only" else share
    if run.periods:
        down = [seen for seen in run.periods if seen.record.state == "down"]
        certain = _share_of(run, down, bool, now)
        loss = certain + (1 - certain) * loss
    if run.failing:
        first = run.failing[0]
        outage = outage._replace(start=min(run.start, first.start - first.waited))
    gateways = {seen.gateway for seen in run.periods}
    gateways.update(seen.gateway for seen in run.counted if seen.record.reason)
    return Derived(outage, sorted(gateways), requests, loss)


def _of_periods(run: _Run) -> Outage:
    periods = [seen.record for seen in run.periods]
    return periods[0]._replace(
        end=None if run.end == math.inf else run.end,
        state=max((item.state for item in periods), key=SEVERITY.index),
        failed=sum(item.failed for item in periods),
    )


def _of_requests(run: _Run) -> Outage:
    first = run.failing[0]
    cause = _CAUSES.get(first.reason) or f"with the error {first.reason}"
    state: OutageState = "degraded"
    if _is_whole_app(run):
        reason, subject = "requests_failing", f'"{first.app_id}"'
        if _failed_share(run.requests) >= _DOWN_SHARE:
            state = "down"
    else:
        reason, subject = "url_failing", f'a few URLs of "{first.app_id}"'
    end = None if run.is_ongoing else run.end
    message = f"Requests to {subject} failed {cause}."
    return Outage(first.app_id, "", first.tenant, run.start, end, state, reason, message)


def _describe_downtime(run: _Run, gateways: set[str], now: float) -> Derived:
    """Apps were down only while all gateways were."""
    outage = _of_periods(run)
    loss = _share_of(run, run.periods, gateways.issubset, now)
    if not loss:
        outage = outage._replace(state="degraded", message=f"{outage.message} {_OTHERS_RAN}")
    return Derived(outage, sorted({seen.gateway for seen in run.periods}), Requests(), loss)


def _share_of(
    run: _Run, periods: Sequence[_Seen[Outage]], is_down: Callable[[set[str]], bool], now: float
) -> float:
    """Return the share of a run in which the gateways that had a period satisfied `is_down`."""
    end = max(now, run.start) if run.end == math.inf else run.end
    if end == run.start:
        return float(is_down({seen.gateway for seen in periods}))
    changes = sorted(
        (time, step, seen.gateway)
        for seen in periods
        for time, step in ((seen.record.start, 1), (min(end, _end(seen.record)), -1))
    )
    depth = defaultdict[str, int](int)
    seconds = 0.0
    for (time, step, gateway), (next_time, _, _) in pairwise(changes):
        depth[gateway] += step
        if is_down({name for name, count in depth.items() if count > 0}):
            seconds += next_time - time
    return seconds / (end - run.start)


def _knows_better(own: GatewayHistory | None, outage: Outage) -> bool:
    """Return whether a gateway's own history covers a time in which another one missed it."""
    return own is not None and own.recorded_since <= outage.start


def _end(record: Outage | Interval) -> float:
    return math.inf if record.end is None else record.end
