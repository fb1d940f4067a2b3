"""Computes how much of a period its outages took. Times are Unix seconds."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from smartgw.features.status.outages.derive import Derived


def unavailable_seconds(outages: Iterable[Derived], since: float, until: float, apps: int) -> float:
    """Return the time that an app lost in a period, or the average over several apps.

    Args:
        outages: Those of hostnames count against their app.
        apps: How many apps there are, including those without outages.
    """
    by_app = defaultdict[str, list[Derived]](list)
    for item in outages:
        if item.loss:
            by_app[item.outage.app_id].append(item)
    downtimes = by_app.pop("", [])
    apps = max(1, apps, len(by_app))
    total = (apps - len(by_app)) * _seconds(downtimes, since, until)
    total += sum(_seconds(own + downtimes, since, until) for own in by_app.values())
    return total / apps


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
