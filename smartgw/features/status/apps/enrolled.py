"""Derives from the stored enrollments which apps should have a host."""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from smartgw.control.live_status import HOST_REASONS, LiveState, Status
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw_hosts.protocol.enrollment import Enrollment, Patterns

CONNECT_SECONDS: Final = 10.0
"""How long a host may take to connect after it has enrolled, or after this gateway has started."""


class EnrolledApps:
    """The apps that an enrollment in any cluster names. Wildcards promise no particular app.

    Attributes:
        expected: The apps whose hosts have connected, or may have before `watching_since`, and have
            had time to connect again. `on_change` gets each app that is added or removed.
        watching_since: The Unix time since which this gateway would know of an app's first host.
    """

    def __init__(self, on_change: Callable[[str], None]) -> None:
        self.expected: set[str] = set()
        self.watching_since = time.time()
        self._on_change = on_change
        self._enrolled_at: dict[str, float] = {}
        self._by_record: dict[str, tuple[str, ...]] = {}
        self._record_counts = Counter[str]()
        self._deadlines: dict[str, float | None] = {}
        """When each of the other enrolled apps becomes expected, or None until the next refresh."""
        self._wildcards: dict[str, Patterns] = {}
        self._continued: set[str] = set()
        """The apps that are down only because of `with_lost_hosts`."""
        self._have_run: dict[str, str] = {}
        """The tenants of the apps that ran before the restart, while their hosts reconnect."""
        self._reconnect_deadline: float | None = None
        self._not_reconnected: set[str] = set()
        """Those of them whose hosts did not, until their next evaluation."""

    def apply(self, state: ConfigState, diff: StateDiff) -> None:
        """Apply a change of the shared state."""
        removed: list[str] = []
        for key in (*diff.of(ENROLLMENTS), *diff.of(TOKENS)):
            removed += self._by_record.pop(key, ())
            enrollment = _enrollment(state.record(key))
            self._set_wildcards(key, enrollment.apps if enrollment else ())
            if apps := enrollment.exact_apps if enrollment else ():
                self._by_record[key] = apps
                self._record_counts.update(apps)
            stored = state.stored(key)
            for app_id in apps:
                self._enrolled_at.setdefault(app_id, stored.time if stored else 0.0)
                if app_id not in self.expected:
                    self._deadlines.setdefault(app_id, None)
        for app_id in removed:
            self._record_counts[app_id] -= 1
            if not self._record_counts[app_id]:
                del self._record_counts[app_id], self._enrolled_at[app_id]
                self._deadlines.pop(app_id, None)
                self.expected.discard(app_id)
                self._on_change(app_id)

    def with_lost_hosts(
        self, app_id: str, status: Status, before: Status | None, *, was_down: bool = False
    ) -> Status:
        """Keep an app down if it has had hosts, and an enrollment still matches it.

        No record says which apps a host has served, so only the previous status, or the
        previous process, can tell an outage from a new app.

        Args:
            was_down: Whether the app has been down since before this process started. Its hosts
                then get no time to connect.
        """
        self._continued.discard(app_id)
        has_had_hosts = was_down or app_id in self._not_reconnected or _has_had_hosts(before)
        self._not_reconnected.discard(app_id)
        if has_had_hosts and app_id in self._record_counts:
            self.expected.add(app_id)
        if status.state is not LiveState.PENDING or not has_had_hosts:
            return status
        if app_id in self.expected:
            return replace(status, state=LiveState.DOWN)
        if all(patterns.refused((app_id,)) for patterns in self._wildcards.values()):
            return status
        self._continued.add(app_id)
        return replace(status, state=LiveState.DOWN)

    def resume(self, have_run: Mapping[str, str]) -> None:
        """Take over the apps that had hosts before the restart, with their tenants."""
        self._have_run = dict(have_run)
        self._reconnect_deadline = None

    def forget(self, app_id: str) -> None:
        """Forget what the previous process knew of an app whose ID has been reassigned."""
        self._have_run.pop(app_id, None)
        self._not_reconnected.discard(app_id)

    def find_lost_hosts(self, now: float, waiting_tenant: Callable[[str], str | None]) -> None:
        """Start or end the wait for the apps from `resume`. Call this only once hosts can connect.

        Args:
            waiting_tenant: Returns the tenant of an app that has no host, and otherwise None.
        """
        if self._reconnect_deadline is None:
            self._reconnect_deadline = now + CONNECT_SECONDS
        if now < self._reconnect_deadline:
            return
        have_run, self._have_run = self._have_run, {}
        for app_id, tenant in have_run.items():
            if waiting_tenant(app_id) == tenant:
                self._not_reconnected.add(app_id)
                self._on_change(app_id)

    def _set_wildcards(self, key: str, apps: tuple[str, ...]) -> None:
        if self._wildcards.pop(key, None) is not None:
            while self._continued:
                self._on_change(self._continued.pop())
        if wildcards := [pattern for pattern in apps if "*" in pattern]:
            self._wildcards[key] = Patterns(wildcards)

    def refresh(self, now: float) -> None:
        """Start or end the wait for each app's hosts. Call this only once hosts can connect."""
        for app_id, deadline in list(self._deadlines.items()):
            if deadline is None:
                self._deadlines[app_id] = now + CONNECT_SECONDS
            elif now >= deadline:
                del self._deadlines[app_id]
                if self._enrolled_at[app_id] < self.watching_since:
                    self.expected.add(app_id)
                    self._on_change(app_id)


def _has_had_hosts(status: Status | None) -> bool:
    if status is None or status.state is LiveState.PENDING:
        return False
    return status.reason in (None, *HOST_REASONS)


def _enrollment(record: object) -> Enrollment | None:
    if isinstance(record, EnrollmentToken):
        record = next(record.enrollments, None)  # all hosts of a token have the same apps
    return record if isinstance(record, Enrollment) else None
