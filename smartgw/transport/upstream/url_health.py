"""Decides whether an upstream URL is healthy enough to receive requests."""

from typing import Final

_MAX_FAILURES: Final = 5
"""Consecutive requests without a response after which the URL is ejected for a while."""
_CHECK_THRESHOLD: Final = 2
"""Consecutive failed or passed health checks needed to change the URL's state."""


class UrlHealth:
    """The health of one upstream URL. Times are monotonic seconds."""

    __slots__ = ("_ejected_until", "_failures", "_healthy", "_streak")

    def __init__(self) -> None:
        self._ejected_until = 0.0
        self._failures = 0
        self._healthy = True
        self._streak = 0

    def is_ejected(self, now: float) -> bool:
        """Return whether the URL is currently excluded from traffic."""
        return now < self._ejected_until or not self._healthy

    def failed(self, now: float, seconds: float) -> bool:
        """Count a request without a response. Return whether that ejects the URL for `seconds`."""
        self._failures += 1
        if self._failures < _MAX_FAILURES:
            return False
        self._failures = 0
        self._ejected_until = now + seconds
        return True

    def answered(self) -> None:
        """Reset the failure count, because a response of any status was received."""
        self._failures = 0

    def checked(self, passed: bool) -> bool:
        """Count the result of a health check. Return whether the URL's state changed."""
        self._streak = 0 if passed is self._healthy else self._streak + 1
        if self._streak < _CHECK_THRESHOLD:
            return False
        self._streak = 0
        self._healthy = passed
        return True
