"""Computes how much of a period its outages took. Times are Unix seconds."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from smartgw.features.status.outages.derive import Derived
from smartgw.features.status.outages.records import Span


def union(spans: Iterable[Span]) -> list[Span]:
    """Return the times that any of the spans covers, in order."""
    joined: list[Span] = []
    for start, end in sorted(spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], end)
        else:
            joined.append((start, end))
    return joined


def within(spans: Iterable[Span], since: float, until: float) -> list[Span]:
    """Return the parts of some spans that lie in a period."""
    parts = ((max(start, since), min(end, until)) for start, end in spans)
    return [(start, end) for start, end in parts if start < end]


def total_seconds(spans: Iterable[Span]) -> float:
    return sum(end - start for start, end in spans)


def unavailable_seconds(
    outages: Iterable[Derived], since: float, until: float, apps: float
) -> float:
    """Return the time that an app lost in a period, or the average over several apps.

    Args:
        outages: Those of hostnames count against their app.
        apps: How many apps ran on average, including those without outages, or 0 if unknown.
    """
    by_app = defaultdict[str, list[Derived]](list)
    for item in outages:
        if item.loss:
            by_app[item.outage.app_id].append(item)
    downtimes = by_app.pop("", [])
    shared = _seconds(downtimes, since, until)
    further = sum(_seconds(own + downtimes, since, until) - shared for own in by_app.values())
    return shared + further / max(1, apps or len(by_app))


def availability(lost_seconds: float, seconds: float) -> float | None:
    """Return the available share of a period, rounded down so that no outage rounds to 1."""
    if seconds <= 0:
        return None
    return math.floor(1e6 * max(0.0, 1 - lost_seconds / seconds)) / 1e6


def _seconds(outages: Sequence[Derived], since: float, until: float) -> float:
    """Where outages overlap, the worst one counts."""
    changes = []
    for item in outages:
        start = max(since, item.outage.start)
        end = until if item.outage.end is None else min(until, item.outage.end)
        if start < end:
            changes += [(start, True, item.loss), (end, False, item.loss)]
    losses: list[float] = []
    total = 0.0
    for (time, begins, loss), (next_time, _, _) in pairwise(sorted(changes)):
        if begins:
            losses.append(loss)
        else:
            losses.remove(loss)
        total += max(losses, default=0.0) * (next_time - time)
    return total
