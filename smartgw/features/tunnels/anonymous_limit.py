"""Rate-limits tunnel handshakes from clients that are not enrolled hosts (contract 13.12)."""

from collections import OrderedDict, deque
from typing import Final

SECONDS: Final = 60.0
"""Length of the rate limit window, and of the block after repeated failures."""

_MOST_CALLERS: Final = 10_000
# Tolerance so that a client that retries exactly at the advertised time is admitted.
_ROUNDING: Final = 1e-6


class _Caller:
    __slots__ = ("failures", "openings", "refused_until")

    def __init__(self) -> None:
        self.openings: deque[float] = deque()
        self.failures = 0
        self.refused_until = float("-inf")


class StrangerLimit:
    """Tracks recent handshakes per caller. Times are monotonic seconds.

    A limit of 0 or less disables that limit.

    Args:
        handshakes: maximum handshakes per 60 s that do not identify an enrolled host and its key.
        failures: consecutive failures after which a caller is blocked for 60 s.
    """

    __slots__ = ("_callers", "_failures", "_openings")

    def __init__(self, openings: int = 60, failures: int = 10) -> None:
        self._openings = openings
        self._failures = failures
        self._callers: OrderedDict[str, _Caller] = OrderedDict()

    def wait(self, caller: str, now: float, *, known: bool) -> float:
        """Count a handshake. Return 0 if it is allowed, otherwise the seconds to wait.

        Args:
            caller: the result of `caller_of`.
            known: whether the handshake identifies an enrolled host and its key, which exempts it.
        """
        if known:
            return 0.0
        one = self._caller(caller)
        if now < one.refused_until - _ROUNDING:
            return one.refused_until - now
        if self._openings > 0:
            while one.openings and one.openings[0] <= now - SECONDS + _ROUNDING:
                one.openings.popleft()
            if len(one.openings) >= self._openings:
                return one.openings[0] + SECONDS - now
            one.openings.append(now)
        return 0.0

    def judged(self, caller: str, now: float, *, good: bool) -> None:
        """Record the outcome of a handshake that `wait` allowed."""
        if good:
            if (known := self._callers.get(caller)) is not None:
                known.failures = 0
                known.refused_until = float("-inf")
            return
        one = self._caller(caller)
        if self._failures <= 0 or now < one.refused_until - _ROUNDING:
            return
        one.failures += 1
        if one.failures >= self._failures:
            one.failures = 0
            one.refused_until = now + SECONDS

    def _caller(self, caller: str) -> _Caller:
        one = self._callers.get(caller)
        if one is None:
            one = self._callers[caller] = _Caller()
            if len(self._callers) > _MOST_CALLERS:
                self._callers.popitem(last=False)
        else:
            self._callers.move_to_end(caller)
        return one
