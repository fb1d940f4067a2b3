"""A clock for challenges that tolerates jumps in the system clock."""

MIN_OFFSET_DIFFERENCE = 1.0
"""Minimum difference, in seconds, for an alternative clock offset to be worth trying."""


class IssueClock:
    """The clock used to timestamp challenges, which a wall clock step alone does not affect.

    If a host rejects the timestamp, the next challenge uses the wall clock, and later challenges
    revert if that fails too. A lying host can therefore cause only one extra challenge.
    """

    __slots__ = ("_offset", "_previous_offset")

    def __init__(self) -> None:
        self._offset: float | None = None
        self._previous_offset: float | None = None

    def offset(self, now: float, wall: float) -> float:
        """Return the difference between Unix time and monotonic time. `now` is monotonic."""
        if self._offset is None:
            self._offset = wall - now
        return self._offset

    def now_ms(self, now: float, wall: float) -> int:
        """Return the time for a challenge in Unix milliseconds."""
        return int((now + self.offset(now, wall)) * 1000)

    def try_other_offset(self, issued: float, now: float, wall: float) -> bool:
        """Switch offsets after a host rejected a timestamp, and return whether to retry.

        `issued` is the offset that the rejected challenge used.
        """
        if issued != self._offset:
            # Another host already triggered the switch. Switching back would fail every other
            # verification in progress.
            return True
        for candidate in (wall - now, self._previous_offset):
            if candidate is not None and abs(candidate - self._offset) > MIN_OFFSET_DIFFERENCE:
                self._previous_offset = self._offset
                self._offset = candidate
                return True
        return False
