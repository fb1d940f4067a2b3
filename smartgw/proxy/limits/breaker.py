"""A circuit breaker for the store of rate limits (contract 6.6).

One failure opens it. A trial charge with an answer in time closes it. Times are in seconds.
"""

from typing import Final

from smartgw.base.telemetry.counters import StoreFault

_FIRST: Final = 0.1
_LAST: Final = 0.6
"""Maximum delay of a trial. The breaker closes within 2 s after the store is back."""


ERRORS: Final = {
    "LOADING": StoreFault.LOADING,
    "READONLY": StoreFault.READONLY,
    "MASTERDOWN": StoreFault.READONLY,
    "NOREPLICAS": StoreFault.READONLY,
    "OOM": StoreFault.MEMORY,
    "MISCONF": StoreFault.MEMORY,
    "MOVED": StoreFault.MOVED,
    "ASK": StoreFault.MOVED,
    "TRYAGAIN": StoreFault.MOVED,
    "CLUSTERDOWN": StoreFault.MOVED,
    "NOAUTH": StoreFault.AUTH,
    "WRONGPASS": StoreFault.AUTH,
    "NOPERM": StoreFault.AUTH,
}
"""The fault for the first word of an error response."""


def fault_of(error: str) -> StoreFault:
    """Return the fault for an error response of the store.

    Older servers put the script's error at the end.
    """
    for word in error.split():
        fault = ERRORS.get(word.lstrip("-"))
        if fault is not None:
            return fault
    return StoreFault.ANSWER


class StoreBreaker:
    """The circuit breaker. It is open until the first trial succeeds.

    Attributes:
        closed: the store is in use.
        since: time of the last change.
        missed: a request was charged in memory only.
        fault: the last error.
        doubted_until: until then, the counts of this process apply as well. The store does not know
            the requests from the time when it was away.
    """

    __slots__ = ("_delay", "_term", "closed", "doubted_until", "fault", "missed", "since")

    def __init__(self, term: float) -> None:
        """`term`: length of a window in seconds. After that, an outage has no effect."""
        self._term = term
        self._delay = _FIRST
        self.closed = False
        self.missed = False
        self.fault: StoreFault | None = None
        self.since = 0.0
        self.doubted_until = 0.0

    def open(self, fault: StoreFault, now: float) -> None:
        """Open the breaker after a failure of the store or of a trial."""
        if self.closed:
            self.since = now
            self.missed = True
        self.closed = False
        self.fault = fault

    def delay(self) -> float:
        """Return the seconds until the next trial. They increase with each failure."""
        delay, self._delay = self._delay, min(_LAST, 2 * self._delay)
        return delay

    def close(self, now: float) -> None:
        """Close the breaker after a successful trial."""
        if self.missed:
            self.doubt(now)
        self.closed = True
        self.missed = False
        self._delay = _FIRST
        self.since = now

    def doubt(self, now: float) -> None:
        """Apply the counts of this process too, because the store may have lost data."""
        self.doubted_until = now + self._term
