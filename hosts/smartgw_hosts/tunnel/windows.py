"""Flow control windows that grow while their readers keep up."""

from typing import Final

from smartgw_hosts.http.buffer_budget import BufferBudget

INITIAL_WINDOW_BYTES: Final = 65_536
MAX_WINDOW_BYTES: Final = 4_194_304
GROWTH_BUDGET_BYTES: Final = 67_108_864
"""The largest growth budget in bytes, shared by all windows in one `WindowBudget`."""
MAX_STREAMS: Final = 10_000
"""Maximum concurrent streams per tunnel, including WebSockets and event streams."""
TUNNEL_WINDOW: Final = MAX_STREAMS * INITIAL_WINDOW_BYTES + GROWTH_BUDGET_BYTES
"""The connection window of a tunnel. It is large enough for all streams, so a stalled stream ties
up only its own window, no matter how much the others have grown. `WindowBudget.unread` bounds the
memory.
"""
_HOST_UNREAD_BYTES: Final = 100_663_296
"""Enough for all grown windows and 512 other stalled uploads."""
_HOST_UNSENT_BYTES: Final = 268_435_456
"""Enough for at least 6,000 slow downloads, most of which hold one or two small reads."""
_FACTOR: Final = 4
"""Growth per round trip. It must outpace TCP slow start, which doubles its window."""
_FILL_SECONDS: Final = 2.0
"""A window that takes longer than this to fill is not the bottleneck, so it does not grow.
Otherwise long-lived streams with little traffic would exhaust the growth budget.
"""


class WindowBudget:
    """The memory for one kind of window in a process: tunnels, hosts or clients.

    Attributes:
        remaining: bytes of growth still available.
        grown: bytes of growth used by each holder.
        unread: bounds received data that waits for a slow reader.
        unsent: bounds data that waits for the peer's window or for the link.
    """

    __slots__ = ("grown", "remaining", "unread", "unsent")

    def __init__(
        self,
        unread: int = _HOST_UNREAD_BYTES,
        unsent: int = _HOST_UNSENT_BYTES,
        growth: int = GROWTH_BUDGET_BYTES,
    ) -> None:
        self.unread = BufferBudget(unread)
        self.unsent = BufferBudget(unsent)
        self.remaining = growth
        self.grown: dict[str, int] = {}


class GrowingWindow:
    """The flow control window of one stream. Call `close` when the stream ends.

    One `holder`, such as a tenant, can never use more of the budget than remains for others.
    """

    __slots__ = ("_budget", "_holder", "_initial_size", "_received", "_since", "size")

    def __init__(
        self, windows: WindowBudget, holder: str = "", initial_size: int = INITIAL_WINDOW_BYTES
    ) -> None:
        self._budget = windows
        self._holder = holder
        self._initial_size = initial_size
        self._received = 0
        self._since = 0.0
        self.size = initial_size

    def record_received(self, size: int, *, paused: bool, now: float = 0.0) -> bool:
        """Record received bytes. Return whether the window has grown to the new `size`.

        `paused`: the reader does not keep up. `now`: monotonic seconds.
        """
        if not self._received or now - self._since > _FILL_SECONDS:
            self._received = 0
            self._since = now
        self._received = 0 if paused else self._received + size
        if self._received < self.size or self.size >= MAX_WINDOW_BYTES:
            return False
        grown = min(_FACTOR * self.size, MAX_WINDOW_BYTES)
        self._received = 0
        growth = grown - self.size
        if growth + self._budget.grown.get(self._holder, 0) > self._budget.remaining:
            return False
        self._account(growth)
        self.size = grown
        return True

    def close(self) -> None:
        """Return this window's growth to the budget."""
        if self.size > self._initial_size:
            self._account(self._initial_size - self.size)
            self.size = self._initial_size

    def _account(self, growth: int) -> None:
        self._budget.remaining -= growth
        if self._holder:
            total = self._budget.grown.pop(self._holder, 0) + growth
            if total:
                self._budget.grown[self._holder] = total
