"""Merges the enrollments in the enrollment file with those in the shared state (1.4).

The file takes precedence, so write access to the shared state is not enough to replace a host that
the operator enrolled.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from smartgw.base.telemetry.problem import Finding
from smartgw.features.hosts.problems import ENROLLMENT_REJECTED
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.registry.enrollment_file import POLL_SECONDS, EnrollmentFile

_log = logging.getLogger(__name__)

EnrollmentsCallback = Callable[[tuple[Enrollment, ...]], None]


class EnrollmentRegistry:
    """An `EnrollmentSource` for discovery.

    Args:
        path: the enrollment file, or None.
        cluster: this gateway's cluster.
        declare: called with the apps named in the enrollments.

    Raises:
        EnrollmentError: the file is invalid.
    """

    def __init__(
        self, path: Path | None, cluster: str, declare: Callable[[set[str]], None]
    ) -> None:
        self._path = path
        self._cluster = cluster
        self._file = None if path is None else EnrollmentFile(path)
        self._stored: dict[str, Enrollment] = {}
        self._all_stored: list[Enrollment] = []
        self._declare = declare
        self._changed: EnrollmentsCallback | None = None
        self._publish_pending = False
        self._declare_all()

    @property
    def current(self) -> tuple[Enrollment, ...]:
        """The active enrollments, starting with those from the file."""
        if self._file is None:
            return tuple(self._stored.values())
        from_file = {enrollment.host_id: enrollment for enrollment in self._file.current}
        return tuple(
            {**from_file, **{h: e for h, e in self._stored.items() if h not in from_file}}.values()
        )

    def enrolled_apps(self) -> Iterator[str]:
        """Yield the apps of all enrollments, even those overridden by another for the same host."""
        for enrollment in (*self._all_stored, *(() if self._file is None else self._file.current)):
            yield from enrollment.exact_apps

    def faults(self) -> list[Finding]:
        """Return a finding if the enrollment file was rejected."""
        if self._file is None or not self._file.refused:
            return []
        return [Finding(ENROLLMENT_REJECTED, {"why": self._file.refused})]

    async def watch(self, changed: EnrollmentsCallback) -> None:
        """Call `changed` on the event loop whenever the enrollments change. Runs until canceled."""
        self._changed = changed
        while True:
            await asyncio.sleep(POLL_SECONDS)
            # Poll in a thread, because parsing 10,000 entries would stall traffic.
            if self._file is not None and await asyncio.to_thread(self._file.poll):
                self._publish_pending = True
            if self._publish_pending:
                self._publish()

    def set_path(self, path: Path | None) -> None:
        """Switch to another enrollment file. Does nothing if the path is unchanged."""
        if path != self._path:
            self._file = None if path is None else EnrollmentFile(path)
            self._path = path
            self._publish()

    def enroll(self, stored: Iterable[Enrollment]) -> None:
        """Replace the enrollments that come from the shared state, for all clusters."""
        # The local cluster's enrollment wins. Another cluster's is kept only to explain why a host
        # with that ID is not trusted.
        local_last = sorted(stored, key=lambda e: (e.cluster == self._cluster, e.cluster))
        self._all_stored = local_last
        self._stored = {enrollment.host_id: enrollment for enrollment in local_last}
        self._publish()

    def _publish(self) -> None:
        """Publish the active enrollments, and retry on the next poll if a subscriber fails.

        Without the retry, a removed host could stay trusted until the list changes again.
        """
        self._publish_pending = True
        try:
            self._declare_all()
            if self._changed is not None:
                self._changed(self.current)
        except Exception:
            _log.exception("failed to apply the enrollments; retrying shortly")
        else:
            self._publish_pending = False

    def _declare_all(self) -> None:
        self._declare({app for enrollment in self.current for app in enrollment.exact_apps})
