"""Decides whether an upstream URL is healthy enough to receive requests (contract 15.10)."""

from typing import Final

_FAILURES: Final = 5
"""Consecutive requests without a response after which the URL is ejected for a while."""
_CHECKS: Final = 2
"""Consecutive health checks with a different result that change the URL's state."""


class UrlHealth:
    """The health of one upstream URL. Times are monotonic seconds."""

    __slots__ = ("_back", "_differing", "_failures", "_sound")

    def __init__(self) -> None:
        self._back = 0.0
        self._failures = 0
        self._sound = True
        self._differing = 0

    def is_out(self, now: float) -> bool:
        """Return whether the URL is currently excluded from traffic."""
        return now < self._back or not self._sound

    def failed(self, now: float, seconds: float) -> bool:
        """Count a request without a response. Return whether that ejects the URL for `seconds`."""
        self._failures += 1
        if self._failures < _FAILURES:
            return False
        self._failures = 0
        self._back = now + seconds
        return True

    def answered(self) -> None:
        """Reset the failure count, because a response of any status was received."""
        self._failures = 0

    def checked(self, good: bool) -> bool:
        """Count the result of a health check. Return whether the URL's state changed."""
        if good is self._sound:
            self._differing = 0
            return False
        self._differing += 1
        if self._differing < _CHECKS:
            return False
        self._differing = 0
        self._sound = good
        return True
