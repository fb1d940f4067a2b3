"""Bounds the memory that stalled HTTP/2 streams use in a process.

A flow control window cannot be revoked, and a small connection window would let a few stalled
streams block all others. So windows are overcommitted, and only buffered bytes count.
"""

from typing import Final, Protocol

FULL_READ_BYTES: Final = 262_144
TIGHT_STREAM_BYTES: Final = 16_384
"""While a budget is tight, the size of a read, and the backlog at which a sender is paused."""


class BufferingStream(Protocol):
    """A stream whose buffered data counts toward a budget."""

    def budget_holder(self) -> str:
        """Return the app or tenant that is charged."""

    def evict(self) -> None:
        """Abort the stream to free its buffers."""


class BufferBudget:
    """Evicts streams while more than `limit` bytes are buffered.

    The holder that buffers the most loses the stream that has been inactive for the longest time.
    """

    __slots__ = ("_holders", "_read_buffer", "_sizes", "_totals", "limit", "used")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._holders: dict[BufferingStream, str] = {}
        self._sizes: dict[str, dict[BufferingStream, int]] = {}
        self._totals: dict[str, int] = {}
        self._read_buffer: memoryview | None = None

    @property
    def tight(self) -> bool:
        """Whether streams should buffer as little as they can, so that none has to be evicted."""
        return 4 * self.used > self.limit

    def read_buffer(self) -> memoryview:
        """Return the scratch buffer that this budget's `SizedReader` objects share."""
        if self._read_buffer is None:
            self._read_buffer = memoryview(bytearray(FULL_READ_BYTES))
        return self._read_buffer

    def read_size(self) -> int:
        """Return how many bytes to read from a socket at once."""
        return TIGHT_STREAM_BYTES if self.tight else FULL_READ_BYTES

    def charge(self, stream: BufferingStream, size: int) -> None:
        """Record that a stream now buffers `size` bytes in total."""
        self.release(stream)
        holder = stream.budget_holder()
        self._holders[stream] = holder
        self._sizes.setdefault(holder, {})[stream] = size
        self._totals[holder] = self._totals.get(holder, 0) + size
        self.used += size

    def release(self, stream: BufferingStream) -> None:
        """Record that a stream buffers nothing."""
        holder = self._holders.pop(stream, None)
        if holder is not None:
            size = self._sizes[holder].pop(stream)
            self.used -= size
            self._totals[holder] -= size
            if not self._sizes[holder]:
                del self._sizes[holder]
                del self._totals[holder]

    def enforce(self) -> None:
        """Evict streams until the rest fit within the limit."""
        while self.used > self.limit:
            holder = max(self._totals, key=self._totals.__getitem__)
            stream = next(iter(self._sizes[holder]))
            self.release(stream)
            stream.evict()
