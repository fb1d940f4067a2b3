"""A clock that tolerates jumps in the system clock.

The clock is initialized from the wall clock and then advances with the monotonic clock. It adopts a
wall clock step only after hosts have confirmed the new time, so a step by itself never makes
messages appear stale.
"""

STEP_CONFIRMATIONS = 8
"""Number of consecutive messages from trusted hosts needed to confirm a wall clock step. A single
host with the same wrong clock never sends that many in a row.
"""


class WallClock:
    """Estimates Unix time in seconds. `skew` is the tolerance for message timestamps.

    `now` is monotonic time, and `wall` is the system clock's Unix time. A step is a jump of the
    system clock. `_offset` converts monotonic time to the estimate, and `_step_votes` counts the
    consecutive messages that agree with a step.
    """

    __slots__ = ("_offset", "_step_votes", "skew")

    def __init__(self, skew: float) -> None:
        self.skew = skew
        # Unix time minus monotonic time. It is None until the first call to `estimate`.
        self._offset: float | None = None
        self._step_votes = 0

    def peek(self, now: float, wall: float) -> float:
        """Like `estimate`, but without changing any state."""
        return wall if self._offset is None else now + self._offset

    def estimate(self, now: float, wall: float) -> float:
        """Return the estimated Unix time, given monotonic time `now` and the wall clock."""
        if self._offset is None:
            self._offset = wall - now
        return now + self._offset

    def accepts(self, timestamp: float, now: float, wall: float, *, trusted: bool) -> bool:
        """Return whether a message's timestamp is near the estimate or the system clock.

        Either is enough, because after a step it is not yet known which one is right. `trusted`
        messages, those of enrolled hosts, also count toward adopting the step.
        """
        near_estimate = abs(timestamp - self.estimate(now, wall)) <= self.skew
        near_wall = abs(timestamp - wall) <= self.skew
        if trusted:
            # The host agrees with the system clock but not with the estimate, which suggests that
            # the system clock was stepped to the right time.
            confirms_step = near_wall and not near_estimate
            self._step_votes = self._step_votes + 1 if confirms_step else 0
            if self._step_votes >= STEP_CONFIRMATIONS:
                self._offset = wall - now
                self._step_votes = 0
        return near_estimate or near_wall
