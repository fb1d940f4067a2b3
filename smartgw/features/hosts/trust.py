"""Combines enrollments from the file and from the shared state (1.4).

For a host in both, the file applies. So write access to the store is not enough to replace a host
that the operator enrolled.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from smartgw.base.telemetry.problem import PartFault
from smartgw.features.hosts.problems import ENROLLMENT_REJECTED
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.registry.enrollment_file import POLL_SECONDS, EnrollmentFile

_log = logging.getLogger(__name__)

Changed = Callable[[tuple[Enrollment, ...]], None]


class Trust:
    """An `EnrollmentSource` for discovery. `declare` is called with the apps that enrollments name.

    `path` is the enrollment file, or None. `cluster` is this gateway's. Raises EnrollmentError if
    the file is invalid.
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
        self._changed: Changed | None = None
        self._untold = False
        self._declare_all()

    @property
    def current(self) -> tuple[Enrollment, ...]:
        """The enrollments in force, those of the file first."""
        if self._file is None:
            return tuple(self._stored.values())
        named = {enrollment.host_id: enrollment for enrollment in self._file.current}
        return tuple(
            {**named, **{h: e for h, e in self._stored.items() if h not in named}}.values()
        )

    def enrolled_apps(self) -> Iterator[str]:
        """Yield the apps that any enrollment names, even one that `current` hides by its id."""
        for enrollment in (*self._all_stored, *(() if self._file is None else self._file.current)):
            yield from enrollment.exact_apps

    def faults(self) -> list[PartFault]:
        """Return what is wrong now."""
        if self._file is None or not self._file.refused:
            return []
        return [PartFault(ENROLLMENT_REJECTED, {"why": self._file.refused})]

    async def watch(self, changed: Changed) -> None:
        """Call `changed` on the event loop with each new list. It runs until it is cancelled."""
        self._changed = changed
        while True:
            await asyncio.sleep(POLL_SECONDS)
            # In a thread: reading 10,000 entries takes longer than traffic may wait.
            if self._file is not None and await asyncio.to_thread(self._file.poll):
                self._untold = True
            if self._untold:
                self._tell()

    def follow(self, path: Path | None) -> None:
        """Follow another file. Do nothing if the path is the same."""
        if path != self._path:
            self._file = None if path is None else EnrollmentFile(path)
            self._path = path
            self._tell()

    def enroll(self, stored: Iterable[Enrollment]) -> None:
        """Replace the enrollments of the shared state, for all clusters."""
        # The same host id elsewhere is another host; alone, it tells why this one is not trusted.
        ours_last = sorted(stored, key=lambda e: (e.cluster == self._cluster, e.cluster))
        self._all_stored = ours_last
        self._stored = {enrollment.host_id: enrollment for enrollment in ours_last}
        self._tell()

    def _tell(self) -> None:
        """Pass on the list in force. Repeat it with the next check if a receiver fails.

        Otherwise a removed host could stay, because the list does not change again.
        """
        self._untold = True
        try:
            self._declare_all()
            if self._changed is not None:
                self._changed(self.current)
        except Exception:
            _log.exception("the enrollments could not be passed on; again soon")
        else:
            self._untold = False

    def _declare_all(self) -> None:
        self._declare({app for enrollment in self.current for app in enrollment.exact_apps})
