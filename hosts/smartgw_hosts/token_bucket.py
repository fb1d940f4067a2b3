"""A token bucket, which limits the rate of actions."""

# Tolerance for rounding, so that a caller who waits exactly the returned time gets a token.
_ROUNDING = 1e-6


class TokenBucket:
    """Allows `rate` actions a second, and `burst` at once. Times are monotonic seconds."""

    __slots__ = ("_burst", "_rate", "_tokens", "_updated_at")

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = burst
        self._updated_at = float("-inf")

    def take(self, now: float) -> float:
        """Use a token. Return 0, or the seconds until one is available."""
        if now > self._updated_at:
            self._tokens = min(self._burst, self._tokens + (now - self._updated_at) * self._rate)
            self._updated_at = now
        if self._tokens >= 1 - _ROUNDING:
            self._tokens -= 1
            return 0.0
        return (1 - self._tokens) / self._rate
