"""A token bucket, which limits the rate of actions."""

# Tolerance for rounding, so that a caller who waits exactly the returned time gets a token.
_ROUNDING = 1e-6


class TokenBucket:
    """Allows `rate` actions a second, and `burst` at once. Times are monotonic seconds."""

    __slots__ = ("_burst", "_left", "_rate", "_seen")

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst = burst
        self._left = burst
        self._seen = float("-inf")

    def take(self, now: float) -> float:
        """Use a token. Return 0, or the seconds until one is available."""
        if now > self._seen:
            self._left = min(self._burst, self._left + (now - self._seen) * self._rate)
            self._seen = now
        if self._left >= 1 - _ROUNDING:
            self._left -= 1
            return 0.0
        return (1 - self._left) / self._rate
