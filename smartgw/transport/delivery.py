"""Measures how much of a large response has reached the client, so that only that is billed.

Megabytes can wait in the HTTP/2 library, in the transport and in the kernel, and are dropped if the
client leaves. A response therefore notes where it ends among the bytes written to its connection,
and the kernel says up to where the client has acknowledged those. Requests never ask the kernel:
the usage meter does, once for each report.
"""

from collections.abc import Callable
from typing import Final

from smartgw.transport.sockets import delivered_bytes
from smartgw_hosts.http.writer import BYTES_WRITTEN, BufferedWriter

SMALL_RESPONSE_BYTES: Final = 65_536
"""A client's receive window takes this much at once, so a smaller body counts as delivered."""


class Delivery:
    """The progress of one response body.

    Args:
        queue: Returns the bytes of the body that have not been written to the connection yet.

    Attributes:
        delivered: The bytes that the client has, as of the last `Outflow.measure`. It never falls.
        flushed: The bytes that have been written to the connection.
        end: The position in the connection after the last of those.
    """

    __slots__ = ("_is_whole", "_queue", "_size", "delivered", "end", "flushed", "outflow")

    def __init__(self, outflow: Outflow, queue: Callable[[], int] | None) -> None:
        self.outflow = outflow
        self.delivered = 0
        self.flushed = 0
        self.end = 0
        self._queue = queue
        self._size = 0
        self._is_whole = False

    def grow(self, size: int, *, is_whole: bool) -> None:
        """Note the size of the body so far. `is_whole` means that the request has ended."""
        self._size = size
        self._is_whole = is_whole
        self.note_flushed()

    def note_flushed(self) -> None:
        """Note what has left the queue."""
        flushed = self._size if self._queue is None else self._size - self._queue()
        if flushed > self.flushed:
            self.flushed = flushed
            self.end = self.outflow.position()

    def close_queue(self) -> None:
        """Write off what is still in the queue, after the request has ended."""
        self.note_flushed()
        self._queue = None
        self._size = self.flushed

    @property
    def is_final(self) -> bool:
        """Whether `delivered` has its last value."""
        return self._is_whole and (self.delivered >= self._size or self.outflow.is_closed)


class Outflow:
    """The large responses of one connection that have not reached the client yet."""

    __slots__ = ("_deliveries", "_reached", "_transport", "_written")

    def __init__(self, transport: BufferedWriter) -> None:
        self._transport: BufferedWriter | None = transport
        self._deliveries: list[Delivery] = []
        self._written = 0
        self._reached = 0

    @property
    def is_closed(self) -> bool:
        return self._transport is None

    def track(self, queue: Callable[[], int] | None = None) -> Delivery:
        """Start to follow a response."""
        delivery = Delivery(self, queue)
        self._deliveries.append(delivery)
        return delivery

    def position(self) -> int:
        """Return the bytes that have been written to the connection, after encryption."""
        if self._transport is not None:
            self._written = self._transport.get_extra_info(BYTES_WRITTEN)
        return self._written

    def close(self) -> None:
        """Measure for the last time. Call it in `connection_lost`, which still has the socket."""
        self._ask_kernel(is_closing=True)
        self._transport = None  # frees its buffers before the next report

    def measure(self) -> None:
        """Bring each response's `delivered` up to date."""
        for delivery in self._deliveries:
            delivery.note_flushed()
        self._ask_kernel(is_closing=False)
        missing = [
            max(0, min(each.end - self._reached, each.flushed - each.delivered))
            for each in self._deliveries
        ]
        # HTTP/2 interleaves responses, so the bytes under way may belong to any of them. While the
        # connection is open, each waits for all of those. In the end, they share the loss.
        claimed = sum(missing)
        lost = min(claimed, max(0, self._written - self._reached)) if self.is_closed else claimed
        for delivery, claim in zip(self._deliveries, missing, strict=True):
            delivery.delivered = delivery.flushed - (claim * lost // claimed if claim else 0)
        self._deliveries = [each for each in self._deliveries if not each.is_final]

    def _ask_kernel(self, *, is_closing: bool) -> None:
        if self._transport is not None and self._deliveries and self._reached < self.position():
            delivered = delivered_bytes(self._transport, is_closing=is_closing)
            # Without TCP, as on a Unix socket, all that was written counts.
            self._reached = self._written if delivered is None else max(self._reached, delivered)
