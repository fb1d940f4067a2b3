"""Decides which apps are idle, which are wanted, and which have failed to wake.

Every gateway does this for itself, from the same facts. Times are monotonic seconds.
"""

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from smartgw.proxy.sleep import REPEAT_SECONDS

QUIET_SECONDS: Final = 2 * REPEAT_SECONDS
"""If no gateway has said for this long that it wants an app, no request waits for it."""
STATUS_LAG_SECONDS: Final = 2.0
"""How long a `Sleeper` may take to show a new host, because hosts are sampled."""
_UNKNOWN_RETRY_SECONDS: Final = 2.0
_IDLE_RECHECK_SECONDS: Final = 30.0
"""How soon to notice that another gateway has had a visit of an app that nobody has stopped."""


@dataclass(frozen=True, slots=True)
class Sleeper:
    """An app with an idle time.

    Attributes:
        timeout: How long its requests wait.
        has_host: It has a healthy host in any cluster, so there is something to stop.
        is_served: It has one in a cluster that may serve all of its requests.
    """

    sleep_after: float
    timeout: float
    has_host: bool
    is_served: bool


@dataclass(slots=True)
class Wanted:
    """One wake of an app, however many requests ask for it.

    Attributes:
        served_at: If a host has become healthy, the time from which a lack of hosts means that the
            app has stopped again.
    """

    began: float
    last_request: float
    served_at: float | None = None


class SleepTracker:
    """Has no state for an app that sleeps. `on_change` gets each app whose attributes change.

    Attributes:
        idle: The apps that run, and should be stopped.
        wanted: The apps that should be started.
        failed: The apps that have had no host since they did not wake in time.
    """

    def __init__(
        self, sleeper: Callable[[str], Sleeper | None], on_change: Callable[[str], None]
    ) -> None:
        self.idle: set[str] = set()
        self.wanted: dict[str, Wanted] = {}
        self.failed: set[str] = set()
        self._sleeper = sleeper
        self._on_change = on_change
        self._awake_since: dict[str, float] = {}
        self._due: dict[str, float] = {}
        """When each app that is awake could be idle."""
        self._schedule: list[tuple[float, str]] = []
        """A heap of `_due`, which may also have earlier entries."""

    def update(self, app_id: str, now: float) -> None:
        """Apply a change of an app or its hosts."""
        if (app := self._sleeper(app_id)) is None:
            self.forget(app_id)
            return
        if app.has_host:
            self._check_at(app_id, self._awake_since.setdefault(app_id, now) + app.sleep_after)
        else:
            self._fall_asleep(app_id)
        if app.is_served:
            self._served(app_id, now)
            self._remove(self.failed, app_id)

    def note_host(self, app_id: str, now: float) -> None:
        """Note a healthy host, which may crash before `update` ever sees it."""
        self._served(app_id, now + STATUS_LAG_SECONDS)

    def _served(self, app_id: str, at: float) -> None:
        if (wake := self.wanted.get(app_id)) is not None:
            wake.served_at = at if wake.served_at is None else min(wake.served_at, at)

    def forget(self, app_id: str) -> None:
        """Forget an app that no longer sleeps, or that is no longer the same app."""
        self._fall_asleep(app_id)
        self._remove(self.failed, app_id)
        if self.wanted.pop(app_id, None) is not None:
            self._on_change(app_id)

    def want(self, app_id: str, at: float) -> None:
        """Note that a request was waiting for an app at this time."""
        if (app := self._sleeper(app_id)) is None:
            return
        wake = self.wanted.get(app_id)
        served_at = None if wake is None else wake.served_at
        has_stopped_again = served_at is not None and at > served_at and not app.is_served
        if wake is None or has_stopped_again:
            self.wanted[app_id] = Wanted(began=at, last_request=at)
            self.idle.discard(app_id)
            self._on_change(app_id)
        else:
            wake.last_request = max(wake.last_request, at)

    def visit(self, app_id: str) -> None:
        """Note a request to an app."""
        self._remove(self.idle, app_id)

    def end_wakes(self, now: float) -> None:
        """End the wakes that have succeeded or run out of time. A later request begins another."""
        for app_id, wake in list(self.wanted.items()):
            app = self._sleeper(app_id)
            has_woken = app is None or app.is_served or wake.served_at is not None
            is_overdue = app is None or now - wake.began >= app.timeout
            if is_overdue or (has_woken and now - wake.last_request >= QUIET_SECONDS):
                del self.wanted[app_id]
                if not has_woken:
                    self.failed.add(app_id)
                self._on_change(app_id)

    def take_due(self, now: float) -> list[str]:
        """Return the apps that may be idle. Without `note_quiet`, they are soon due again."""
        due = []
        while self._schedule and self._schedule[0][0] <= now:
            at, app_id = heapq.heappop(self._schedule)
            if self._due.get(app_id) == at:
                self._check_at(app_id, now + _UNKNOWN_RETRY_SECONDS)
                due.append(app_id)
        return due

    def note_quiet(self, app_id: str, seconds: float | None, now: float) -> None:
        """Note for how long an app has had no request at any gateway, or that this is unknown."""
        if (app := self._sleeper(app_id)) is None or app_id not in self._awake_since:
            return
        if seconds is None or app_id in self.wanted:
            self._remove(self.idle, app_id)
            return
        remaining = app.sleep_after - min(seconds, now - self._awake_since[app_id])
        if remaining > 0:
            self._remove(self.idle, app_id)
            self._check_at(app_id, now + remaining)
            return
        self._check_at(app_id, now + min(app.sleep_after, _IDLE_RECHECK_SECONDS))
        if app_id not in self.idle:
            self.idle.add(app_id)
            self._on_change(app_id)

    def _fall_asleep(self, app_id: str) -> None:
        self._awake_since.pop(app_id, None)
        self._due.pop(app_id, None)
        self._remove(self.idle, app_id)

    def _check_at(self, app_id: str, at: float) -> None:
        self._due[app_id] = at
        heapq.heappush(self._schedule, (at, app_id))
        if len(self._schedule) > 4 * len(self._due) + 100:
            self._schedule = sorted((at, name) for name, at in self._due.items())

    def _remove(self, apps: set[str], app_id: str) -> None:
        if app_id in apps:
            apps.remove(app_id)
            self._on_change(app_id)
