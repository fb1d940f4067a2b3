"""Counts an app's requests by minute while some of them fail. Times are Unix seconds."""

from dataclasses import dataclass
from typing import Final

from smartgw.base.errors import Reason
from smartgw.features.status.outages.derive import QUIET_SECONDS, RECOVERY_SECONDS
from smartgw.features.status.outages.records import INTENDED, MANY_URLS, Interval, IntervalKey
from smartgw.telemetry.app_outcomes import (
    ABANDONED,
    CAUSED_BY_URL,
    HOME_PAGE,
    Outcomes,
    RequestGroup,
)

_WORKING_PATHS: Final = 16
_CALM_SECONDS: Final = 10.0
_CALM_REQUESTS: Final = 20
"""After this long and this many served requests, a failure begins another interval. A stray error
and a burst in the same minute would otherwise look like a minute with a few errors."""
_MAX_WAITED_SECONDS: Final = 60.0
_WAITING: Final = frozenset(
    (
        ABANDONED,
        Reason.CONNECT_TIMEOUT,
        Reason.NO_UPSTREAM,
        Reason.PEER_TIMEOUT,
        Reason.PEER_UNRESPONSIVE,
        Reason.UPSTREAM_TIMEOUT,
        Reason.UPSTREAM_UNRESPONSIVE,
    )
)
"""A request that fails in one of these ways got nothing for as long as it lasted."""


@dataclass(slots=True)
class _Working:
    """What an app has served lately: the digests of some paths, and how long the last one took."""

    paths: tuple[int, ...] = (HOME_PAGE,)
    seconds: float = 0.0


@dataclass(slots=True)
class _Watch:
    """The intervals of a failing app that can still grow.

    Attributes:
        calm: The requests that were served since the last failure.
    """

    failed_at: float
    failing: Interval | None = None
    calm: Interval | None = None
    intended: Interval | None = None


class IntervalCounter:
    """Turns the outcomes of requests into intervals. An app that does not fail gets none."""

    def __init__(self) -> None:
        self._watched: dict[str, _Watch] = {}
        self._working: dict[str, _Working] = {}
        self._changed: dict[IntervalKey, Interval | None] = {}

    def add(
        self, app_id: str, tenant: str, outcomes: Outcomes, now: float, *, is_failing: bool = False
    ) -> None:
        """Count the requests that have just ended.

        Args:
            is_failing: The app's status or another gateway says that it fails.
        """
        served = outcomes.served
        if served.count:
            self._remember(app_id, served)
        watch = self._watched.get(app_id)
        if is_failing or outcomes.failed or outcomes.intended:
            watch = watch or self._watched.setdefault(app_id, _Watch(now))
            watch.failed_at = now
        if watch is None:
            return
        now = round(now, 2)
        empty = Interval(app_id, tenant, now, now)
        if outcomes.intended:
            latest = empty._replace(reason=INTENDED, failed=outcomes.intended)
            watch.intended = self._extend(watch.intended, latest)
        if outcomes.failed:
            self._add_failures(watch, self._with_failures(empty, outcomes))
        elif served.count:
            watch.calm = self._extend(watch.calm, empty._replace(served=served.count))
            if now - watch.failed_at >= RECOVERY_SECONDS:
                del self._watched[app_id]

    def failed_at(self, app_id: str) -> float:
        """Return when a request to an app last failed, or 0 if none has lately."""
        watch = self._watched.get(app_id)
        latest = () if watch is None else filter(None, (watch.failing, watch.intended))
        return max((interval.end for interval in latest), default=0.0)

    def take(self) -> dict[IntervalKey, Interval | None]:
        """Return the intervals to store, and None for those that have become part of another."""
        changed, self._changed = self._changed, {}
        return changed

    def expire(self, now: float) -> None:
        """Stop watching the apps that have had no request since they failed."""
        for app_id, watch in list(self._watched.items()):
            if now - watch.failed_at > QUIET_SECONDS:
                del self._watched[app_id]

    def forget(self, app_id: str) -> None:
        """Forget an app that was deleted, or that now belongs to another tenant."""
        self._watched.pop(app_id, None)
        self._working.pop(app_id, None)

    def _remember(self, app_id: str, served: RequestGroup) -> None:
        working = self._working.get(app_id) or self._working.setdefault(app_id, _Working())
        working.seconds = served.seconds
        if new := served.paths.difference(working.paths):
            working.paths = (HOME_PAGE, *new, *working.paths[1:])[:_WORKING_PATHS]

    def _with_failures(self, empty: Interval, outcomes: Outcomes) -> Interval:
        working = self._working.get(empty.app_id) or _Working()
        groups = outcomes.failed
        reason = max(groups, key=lambda name: groups[name].count)
        abandoned = groups[ABANDONED].count if ABANDONED in groups else 0
        paths = {path for group in groups.values() for path in group.paths}
        vital = (group for name, group in groups.items() if _is_vital(name, group, working))
        waited = min(groups[reason].seconds, _MAX_WAITED_SECONDS) if reason in _WAITING else 0.0
        return empty._replace(
            reason=reason,
            served=outcomes.served.count,
            failed=sum(group.count for group in groups.values()) - abandoned,
            abandoned=abandoned,
            vital=sum(group.count for group in vital),
            paths=tuple(sorted(paths))[:MANY_URLS],
            waited=round(waited, 1),
        )

    def _add_failures(self, watch: _Watch, latest: Interval) -> None:
        failing, calm = watch.failing, watch.calm
        if failing is not None and calm is not None:
            was_calm = calm.served >= _CALM_REQUESTS and calm.end - failing.end >= _CALM_SECONDS
            if was_calm or not _is_same_minute(failing, latest):
                failing = None
            else:
                failing = failing.plus(calm)
                self._changed[calm.key] = None
        watch.failing = self._extend(failing, latest)
        watch.calm = None

    def _extend(self, interval: Interval | None, latest: Interval) -> Interval:
        if interval is not None and _is_same_minute(interval, latest):
            latest = interval.plus(latest)
        self._changed[latest.key] = latest
        return latest


def _is_vital(reason: str, failed: RequestGroup, working: _Working) -> bool:
    """Return whether failures hit the home page, a URL that has worked, or any URL at all."""
    if reason not in CAUSED_BY_URL:
        return True
    was_impatient = reason == ABANDONED and failed.seconds < working.seconds
    return not was_impatient and not failed.paths.isdisjoint(working.paths)


def _is_same_minute(first: Interval, second: Interval) -> bool:
    return first.start // 60 == second.start // 60
