"""Flow control windows that grow while their readers keep up (contract 3.12, 3.13, 13.10)."""

from typing import Final

FIRST_WINDOW: Final = 65_536
LAST_WINDOW: Final = 4_194_304
GROWN: Final = 67_108_864
"""Bytes by which all windows of one `Windows` may have grown together."""
MAX_STREAMS: Final = 10_000
"""Streams at a time on a tunnel, including WebSockets and event streams (contract 13.8)."""
TUNNEL_WINDOW: Final = MAX_STREAMS * FIRST_WINDOW + GROWN
"""The window of a whole tunnel. It has room for all streams, so that a stalled stream holds only
its own window, however far others have grown."""
_FACTOR: Final = 4
"""Growth in one round trip. TCP's own window doubles at first, and this one must not be smaller."""
_FILL_SECONDS: Final = 2.0
"""A window that takes longer than this to fill is not what limits its stream, so it does not grow.
Otherwise long-lived streams with little traffic would use up `GROWN` over time."""


class Windows:
    """The windows of one kind in a process: those of tunnels, of hosts, or of clients.

    Attributes:
        left: bytes by which they may still grow.
        grown: bytes by which the windows of each holder have grown.
    """

    __slots__ = ("grown", "left")

    def __init__(self) -> None:
        self.left = GROWN
        self.grown: dict[str, int] = {}


class GrowingWindow:
    """The window of one stream. Call `close` at its end.

    The windows of one `holder`, such as a tenant, grow by no more than is still left for others.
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
        """Give back what the window has grown by."""
        if self.size > self._first:
            self._account(self._first - self.size)
            self.size = self._first

    def _account(self, growth: int) -> None:
        self._all.left -= growth
        if self._holder:
            total = self._all.grown.pop(self._holder, 0) + growth
            if total:
                self._all.grown[self._holder] = total
