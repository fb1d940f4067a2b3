"""Limits the openings of tunnels by callers that name no enrolled host (contract 13.12)."""

from collections import OrderedDict, deque
from typing import Final

SECONDS: Final = 60.0
"""The window of the openings, and the time for which a caller with many failures is refused."""

_MOST_CALLERS: Final = 10_000
# A caller that comes back after exactly the time that it was told is admitted.
_ROUNDING: Final = 1e-6


class _Caller:
    __slots__ = ("failures", "openings", "refused_until")

    def __init__(self) -> None:
        self.openings: deque[float] = deque()
        self.failures = 0
        self.refused_until = float("-inf")


class StrangerLimit:
    """The recent openings of each caller. Times are monotonic seconds.

    Args:
        openings: openings in any 60 s that do not name an enrolled host with its key.
        failures: consecutive failures after which a caller is refused for 60 s.

    A limit of 0 or less is off.
    """

    __slots__ = ("_callers", "_failures", "_openings")

    def __init__(self, openings: int = 60, failures: int = 10) -> None:
        self._openings = openings
        self._failures = failures
        self._callers: OrderedDict[str, _Caller] = OrderedDict()

    def wait(self, caller: str, now: float, *, known: bool) -> float:
        """Count an opening. Return 0, or the seconds for which it is refused.

        Args:
            caller: the result of `caller_of`.
            known: it names an enrolled host with its key. Such openings are never refused.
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
        """Record the result of an opening that was not refused by `wait`."""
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
