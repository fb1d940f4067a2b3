"""Flow control windows that grow while their readers keep up (contract 3.12, 3.13, 13.10)."""

from typing import Final

FIRST_WINDOW: Final = 65_536
LAST_WINDOW: Final = 4_194_304
GROWN: Final = 67_108_864
"""Total growth budget in bytes, shared by all windows in one `WindowBudget`."""
MAX_STREAMS: Final = 10_000
"""Streams at a time on a tunnel, including WebSockets and event streams (contract 13.8)."""
TUNNEL_WINDOW: Final = MAX_STREAMS * FIRST_WINDOW + GROWN
"""The connection window of a tunnel. It is large enough for all streams, so a stalled stream ties
up only its own window, no matter how much the others have grown.
"""
_FACTOR: Final = 4
"""Growth per round trip. It must outpace TCP slow start, which doubles its window."""
_FILL_SECONDS: Final = 2.0
"""A window that takes longer than this to fill is not the bottleneck, so it does not grow.
Otherwise long-lived streams with little traffic would exhaust the growth budget.
"""


class Windows:
    """The growth budget for one kind of window in a process: tunnels, hosts or clients.

    Attributes:
        remaining: bytes of growth still available.
        grown: bytes of growth used by each holder.
    """

    __slots__ = ("grown", "left")

    def __init__(self) -> None:
        self.left = GROWN
        self.grown: dict[str, int] = {}


class GrowingWindow:
    """The flow control window of one stream. Call `close` when the stream ends.

    One `holder`, such as a tenant, can never use more of the budget than remains for others.
    """

    __slots__ = ("_all", "_first", "_holder", "_passed", "_since", "size")

    def __init__(self, windows: Windows, holder: str = "", first: int = FIRST_WINDOW) -> None:
        self._all = windows
        self._holder = holder
        self._first = first
        self._passed = 0
        self._since = 0.0
        self.size = first

    def passed(self, size: int, *, paused: bool, now: float = 0.0) -> bool:
        """Record received bytes. Return whether the window has grown to the new `size`.

        `paused`: the reader does not keep up. `now`: monotonic seconds.
        """
        if not self._passed or now - self._since > _FILL_SECONDS:
            self._passed = 0
            self._since = now
        self._passed = 0 if paused else self._passed + size
        if self._passed < self.size or self.size >= LAST_WINDOW:
            return False
        grown = min(_FACTOR * self.size, LAST_WINDOW)
        self._passed = 0
        growth = grown - self.size
        if growth + self._all.grown.get(self._holder, 0) > self._all.left:
            return False
        self._account(growth)
        self.size = grown
        return True

    def close(self) -> None:
        """Return this window's growth to the budget."""
        if self.size > self._first:
            self._account(self._first - self.size)
            self.size = self._first

    def _account(self, growth: int) -> None:
        self._all.left -= growth
        if self._holder:
            total = self._all.grown.pop(self._holder, 0) + growth
            if total:
                self._all.grown[self._holder] = total
