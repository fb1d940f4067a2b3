"""Decides which gateway to believe about the time in which one of them was down.

A gateway that finds an app down before and after a restart stores one period. That is the best
guess while no gateway ran. If another one did, its record says what happened meanwhile.
"""

import math
from collections.abc import Iterable, Iterator, Mapping

from smartgw.features.status.outages.periods import STARTUP_SECONDS
from smartgw.features.status.outages.records import GatewayHistory, Outage, Span


def witnessed(histories: Mapping[str, GatewayHistory], now: float) -> Iterator[tuple[str, Outage]]:
    """Yield each gateway's periods of apps and hostnames, without the parts that it guessed."""
    absences = {name: _absences(name, history) for name, history in histories.items()}
    for gateway, history in histories.items():
        covered = [
            (absence[0], part)
            for absence in absences[gateway]
            for other, record in histories.items()
            if other != gateway
            for part in _without(absence, [(-math.inf, _first_seen(record)), *absences[other]])
        ]
        for period in history.outages:
            if period.app_id:
                guesses = [part for left_at, part in covered if period.start <= left_at]
                yield from ((gateway, part) for part in _parts(period, guesses, now))


def _first_seen(history: GatewayHistory) -> float:
    """Return when a gateway first saw the selected apps. It omits its earlier downtimes."""
    return history.running[0][0] if history.running else math.inf


def _absences(gateway: str, history: GatewayHistory) -> list[Span]:
    """Return a gateway's downtimes, each with the time that hosts need to find it again."""
    return [
        (item.start, math.inf if item.end is None else item.end + STARTUP_SECONDS)
        for item in history.outages
        if not item.app_id and item.name == gateway
    ]


def _parts(period: Outage, guesses: Iterable[Span], now: float) -> Iterator[Outage]:
    last = math.inf if period.end is None else period.end
    guesses = [(start, end) for start, end in guesses if start < last]
    if not guesses:
        yield period
        return
    for start, end in _without((period.start, last), guesses):
        if start <= now:
            failed = period.failed if start == period.start else 0
            yield period._replace(start=start, end=None if end == math.inf else end, failed=failed)


def _without(span: Span, holes: Iterable[Span]) -> Iterator[Span]:
    start, end = span
    for hole_start, hole_end in sorted(holes):
        if start < min(hole_start, end):
            yield start, min(hole_start, end)
        start = max(start, hole_end)
    if start < end:
        yield start, end
