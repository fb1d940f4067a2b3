"""Leaves a plugin alone that keeps failing (contract 15.14)."""

from collections import deque
from typing import Final

FAILURES: Final = 5
SECONDS: Final = 10.0
"""So many failures in this time open the circuit, for as long."""


class Circuit:
    """The recent failures of one plugin. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._failures: deque[float] = deque(maxlen=FAILURES)
        self._open_until = 0.0

    def is_open(self, now: float) -> bool:
        """Return whether the plugin is left alone."""
        return now < self._open_until

    def failed(self, now: float) -> bool:
        """Count a failure. Return whether the plugin is left alone from now on."""
        failures = self._failures
        failures.append(now)
        if len(failures) < FAILURES or now - failures[0] > SECONDS:
            return False
        failures.clear()
        self._open_until = now + SECONDS
        return True
