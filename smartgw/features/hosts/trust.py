"""Passes the enrollments in the shared state to host discovery."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator

from smartgw_hosts.protocol.enrollment import Enrollment

_log = logging.getLogger(__name__)

RETRY_SECONDS = 0.5

EnrollmentsCallback = Callable[[tuple[Enrollment, ...]], None]


class EnrollmentRegistry:
    """An `EnrollmentSource` for discovery.

    Args:
        cluster: this gateway's cluster.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._stored: dict[str, Enrollment] = {}
        self._all_stored: list[Enrollment] = []
        self._changed: EnrollmentsCallback | None = None
        self._publish_pending = asyncio.Event()

    @property
    def current(self) -> tuple[Enrollment, ...]:
        """The active enrollments."""
        return tuple(self._stored.values())

    def enrolled_apps(self) -> Iterator[str]:
        """Yield the apps of all enrollments, even those overridden by another for the same host."""
        for enrollment in self._all_stored:
            yield from enrollment.exact_apps

    async def watch(self, changed: EnrollmentsCallback) -> None:
        """Call `changed` on the event loop whenever the enrollments change. Runs until canceled."""
        self._changed = changed
        while True:
            await self._publish_pending.wait()
            await asyncio.sleep(RETRY_SECONDS)
            if self._publish_pending.is_set():
                self._publish()

    def enroll(self, stored: Iterable[Enrollment]) -> None:
        """Replace the enrollments of all clusters."""
        # The local cluster's enrollment wins. Another cluster's is kept only to explain why a host
        # with that ID is not trusted.
        local_last = sorted(stored, key=lambda e: (e.cluster == self._cluster, e.cluster))
        self._all_stored = local_last
        self._stored = {enrollment.host_id: enrollment for enrollment in local_last}
        self._publish()

    def _publish(self) -> None:
        """Publish the active enrollments, and retry shortly if a subscriber fails.

        Without the retry, a removed host could stay trusted until the list changes again.
        """
        try:
            if self._changed is not None:
                self._changed(self.current)
        except Exception:
            _log.exception("failed to apply the enrollments; retrying shortly")
            self._publish_pending.set()
        else:
            self._publish_pending.clear()
