"""Reloads the enrollment file when it changes (contract 1.4).

A change is applied only after the file has been stable for two consecutive checks, so that a
partially written file cannot remove hosts. An invalid file is not applied.
"""

import logging
import re
import time
from pathlib import Path

from smartgw_hosts.file_watch import FileWatch
from smartgw_hosts.protocol.enrollment import Enrollment, EnrollmentError, parse

POLL_SECONDS = 0.5
"""The polling interval. Detecting a change takes two polls and must take less than 2 s."""

# Matches the error location in messages from `tomllib` and `parse`.
_ERROR_LOCATION = re.compile(r"at line [0-9]+|entry [0-9]+")
_log = logging.getLogger(__name__)


class EnrollmentFile:
    """Watches an enrollment file. Call `poll` every `POLL_SECONDS`.

    `current` is the active list. `refused` says why the file was rejected and which list is active
    instead, or is empty. Raises EnrollmentError if the first read fails. Later errors are logged
    once, and the previous list stays active.
    """

    def __init__(self, path: str | Path) -> None:
        self._path = Path(path)
        self._watch = FileWatch(self._path)
        self._by_host = self._read()
        self._since = time.time()
        self.refused = ""

    @property
    def current(self) -> tuple[Enrollment, ...]:
        """The active enrollments, in file order."""
        return tuple(self._by_host.values())

    def poll(self) -> bool:
        """Check the file and return whether the active list changed. Blocks while reading."""
        if not self._watch.settled():
            return False
        try:
            by_host = self._read()
        except EnrollmentError as error:
            since = time.strftime("%H:%M", time.localtime(self._since))
            match = _ERROR_LOCATION.search(str(error))
            location = f" {match[0].removeprefix('at ')}" if match else ""
            self.refused = (
                f"{self._path.name}{location} is invalid; the list loaded at {since} is still "
                "active"
            )
            _log.error(
                (
                    "the new enrollment list is invalid, so the list loaded at %s stays active; "
                    "correct the file (no restart is needed):\n%s"
                ),
                since,
                error,
            )
            return False
        self.refused = ""
        if by_host == self._by_host:
            return False
        self._by_host = by_host
        self._since = time.time()
        count = len(by_host)
        _log.info("%s: %d enrollment%s loaded", self._path, count, "s" * (count != 1))
        return True

    def _read(self) -> dict[str, Enrollment]:
        try:
            enrollments = parse(self._path.read_text(encoding="utf-8"))
        except OSError as error:
            raise EnrollmentError(
                f"{self._path}: cannot be read ({error.strerror}); the enrollment file must "
                "exist, but may be empty"
            ) from None
        except UnicodeDecodeError:
            raise EnrollmentError(f"{self._path}: not UTF-8; save it as UTF-8") from None
        except EnrollmentError as error:
            raise EnrollmentError(*(f"{self._path}: {line}" for line in error.problems)) from None
        return {enrollment.host_id: enrollment for enrollment in enrollments}
