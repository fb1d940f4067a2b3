"""Derives from the stored enrollments which apps should have a host."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from smartgw.base import slices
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
        expected: The apps whose hosts have had time to connect. `on_change` gets each app that is
            added or removed.
    """

    def __init__(self, on_change: Callable[[str], None]) -> None:
        self.expected: set[str] = set()
        self._on_change = on_change
        self._by_record: dict[str, tuple[str, ...]] = {}
        self._record_counts = Counter[str]()
        self._deadlines: dict[str, float | None] = {}
        """When each of the other enrolled apps becomes expected, or None until the next refresh."""
        self._wildcards: dict[str, Patterns] = {}
        self._continued: set[str] = set()
        """The apps that are down only because of `with_lost_hosts`."""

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
            for app_id in apps:
                if app_id not in self.expected:
                    self._deadlines.setdefault(app_id, None)
        for app_id in removed:
            self._record_counts[app_id] -= 1
            if not self._record_counts[app_id]:
                del self._record_counts[app_id]
                self._deadlines.pop(app_id, None)
                self.expected.discard(app_id)
                self._on_change(app_id)

    def with_lost_hosts(self, app_id: str, status: Status, before: Status | None) -> Status:
        """Keep an app down if it has had hosts, and a wildcard enrollment still matches it.

        No record says which apps such a host has served, so only the previous status can tell an
        outage from a new app.
        """
        self._continued.discard(app_id)
        if status.state is not LiveState.PENDING or before is None or not _has_had_hosts(before):
            return status
        if all(patterns.refused((app_id,)) for patterns in self._wildcards.values()):
            return status
        self._continued.add(app_id)
        return replace(status, state=LiveState.DOWN)

    def _set_wildcards(self, key: str, apps: tuple[str, ...]) -> None:
        if self._wildcards.pop(key, None) is not None:
            while self._continued:
                self._on_change(self._continued.pop())
        if wildcards := [pattern for pattern in apps if "*" in pattern]:
            self._wildcards[key] = Patterns(wildcards)

    async def refresh(self, now: float) -> None:
        """Start or end the wait for each app's hosts. Call this only once hosts can connect."""
        async for app_id in slices.sliced(list(self._deadlines)):
            if app_id not in self._deadlines:
                continue  # its host was revoked in the meantime
            if (deadline := self._deadlines[app_id]) is None:
                self._deadlines[app_id] = now + CONNECT_SECONDS
            elif now >= deadline:
                del self._deadlines[app_id]
                self.expected.add(app_id)
                self._on_change(app_id)


def _has_had_hosts(status: Status) -> bool:
    return status.state is not LiveState.PENDING and status.reason in (None, *HOST_REASONS)


def _enrollment(record: object) -> Enrollment | None:
    if isinstance(record, EnrollmentToken):
        record = next(record.enrollments, None)  # all hosts of a token have the same apps
    return record if isinstance(record, Enrollment) else None
