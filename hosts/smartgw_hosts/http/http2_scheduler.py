"""Keeps bulk transfers from delaying the other streams of an HTTP/2 connection.

Two queues would cause such delays. The library always sends the oldest stream's data first, and has
no priorities for clients, so `BodyScheduler` holds bodies back and passes them on in turns. Written
data cannot be overtaken, so `SendLimit` keeps the queues of the transport and the kernel short.
"""

import contextlib
import time
from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Any, Final

from smartgw_hosts.http import http2_library
from smartgw_hosts.http.buffer_budget import BufferBudget, BufferingStream

MIN_SEND_BYTES: Final = 4_096
INITIAL_SEND_BYTES: Final = 16_384
MAX_SEND_BYTES: Final = 524_288
_QUEUE_SECONDS: Final = 0.01
"""How long the link should take to send the data that waits in the kernel."""
_SAMPLE_LIMITS: Final = 8
"""The length of one measurement of the link's speed, as a multiple of the limit."""
_EXPIRY_SECONDS: Final = 1.0
"""How long a measurement of a fast link is trusted, because the link may have become slow."""
_MAX_BUSY_SECONDS: Final = 0.1
"""How much of a pause may be blamed on a busy event loop instead of the link."""


class SendLimit:
    """How many bytes may wait in each queue below the scheduler. Times are monotonic seconds.

    The `size` follows the link's speed, because small writes waste CPU time on a fast link.
    """

    __slots__ = ("_burst_at", "_cpu_at_pause", "_paused_at", "_waited", "_written", "size")

    def __init__(self) -> None:
        self.size = INITIAL_SEND_BYTES
        self._burst_at = 0.0
        self._cpu_at_pause = 0.0
        self._paused_at: float | None = None
        self._waited = 0.0
        self._written = 0

    def paused_seconds(self, now: float) -> float:
        """Return how long the socket has been full, or 0 if it accepts data."""
        return 0.0 if self._paused_at is None else now - self._paused_at

    def pause(self, now: float) -> None:
        """Record that the socket is full."""
        if self._paused_at is None:
            self._paused_at = now
            self._cpu_at_pause = time.process_time()

    def resume(self, now: float) -> None:
        """Record that the socket accepts data again."""
        if self._paused_at is not None:
            busy = min(time.process_time() - self._cpu_at_pause, _MAX_BUSY_SECONDS)
            self._waited += max(now - self._paused_at - busy, 0.0)
            self._paused_at = None

    def expire(self, now: float) -> bool:
        """Start over if a fast link has not been measured lately. Return if `size` changed."""
        if self.size <= INITIAL_SEND_BYTES or now - self._burst_at < _EXPIRY_SECONDS:
            return False
        self.size = INITIAL_SEND_BYTES
        self._written = 0
        return True

    def record_burst(self, written: int, now: float) -> bool:
        """Record writes that reached the limit or filled the socket. Return if `size` changed."""
        self._burst_at = now
        self._written += written
        if (
            self._written < _SAMPLE_LIMITS * self.size
            and self._waited < _SAMPLE_LIMITS * _QUEUE_SECONDS
        ):
            return False
        previous = self.size
        self.size = min(2 * previous, MAX_SEND_BYTES)
        while (
            self.size > MIN_SEND_BYTES and self.size * self._waited > self._written * _QUEUE_SECONDS
        ):
            self.size //= 2
        self._written = 0
        self._waited = 0.0
        return self.size != previous


def end_stream(h2: http2_library.Connection, number: int, trailers: Sequence[Any]) -> None:
    """End a body, with trailers if there are any."""
    if trailers:
        h2.send_trailers(number, trailers)
    else:
        h2.end_stream(number)


class BodyBacklog:
    """The part of a body that waits for its turn. `trailers` is None until the body has ended."""

    __slots__ = ("parts", "size", "stream", "trailers")

    def __init__(self, stream: BufferingStream) -> None:
        self.stream = stream
        self.parts: deque[bytes] = deque()
        self.size = 0
        self.trailers: Sequence[Any] | None = None

    def take(self, limit: int) -> bytes:
        """Remove and return the next part, or its first `limit` bytes."""
        part = self.parts.popleft()
        if len(part) > limit:
            self.parts.appendleft(part[limit:])
            part = part[:limit]
        self.size -= len(part)
        return part


class BodyScheduler:
    """Passes bodies to the library in round-robin order.

    As in FQ-CoDel (RFC 8290), a stream that had nothing waiting goes first, so the delay of a small
    response or message does not depend on the number of bulk transfers.

    Attributes:
        backlogs: the waiting data by stream id, including that of streams with a closed window.
        size: the total bytes in `backlogs`.
    """

    __slots__ = ("_bulk", "_h2", "_sparse", "_sparse_bytes", "backlogs", "budget", "limit", "size")

    def __init__(self, h2: http2_library.Connection, budget: BufferBudget) -> None:
        self.backlogs: dict[int, BodyBacklog] = {}
        self.limit = SendLimit()
        self.size = 0
        self._h2 = h2
        self.budget = budget
        self._sparse: OrderedDict[int, BodyBacklog] = OrderedDict()
        self._bulk: OrderedDict[int, BodyBacklog] = OrderedDict()
        self._sparse_bytes = 0  # sent since the last turn of a bulk stream

    def add(self, number: int, stream: BufferingStream, data: bytes) -> None:
        """Queue a part of a body."""
        backlog = self.backlogs.get(number)
        if backlog is None:
            backlog = BodyBacklog(stream)
            self.backlogs[number] = backlog
            self._sparse[number] = backlog
        backlog.parts.append(data)
        backlog.size += len(data)
        self.size += len(data)
        self.budget.charge(stream, backlog.size)

    def discard(self, number: int) -> None:
        """Drop a stream's backlog, if it has one."""
        backlog = self.backlogs.pop(number, None)
        if backlog is not None:
            self.size -= backlog.size
            self._sparse.pop(number, None)
            self._bulk.pop(number, None)
            self.budget.release(backlog.stream)

    def wake(self, number: int) -> None:
        """Schedule a stream again, because its window may have opened."""
        if number in self.backlogs and number not in self._sparse:
            self._bulk[number] = self.backlogs[number]

    def fill(self, frames: bytes, size: int) -> bytes:
        """Append whole turns to `frames` until there are `size` bytes or no stream can send.

        If `frames` is shorter than `size`, it must be everything that the library had to send.
        """
        parts = [frames] if frames else []  # joining a single part does not copy it
        total = len(frames)
        while total < size and self._run_turn():
            if turn := self._h2.data_to_send():
                parts.append(turn)
                total += len(turn)
        return b"".join(parts)

    def _run_turn(self) -> bool:
        """Give the next stream its turn, or return False if no stream can send."""
        if not (self._sparse or self._bulk) or self._h2.remote_window_size <= 0:
            return False
        # Sparse streams get at most about half of a busy link, so they cannot starve the others.
        if self._sparse and (self._sparse_bytes < self.limit.size or not self._bulk):
            number, backlog = self._sparse.popitem(last=False)
            self._sparse_bytes += backlog.size
        else:
            number, backlog = self._bulk.popitem(last=False)
            self._sparse_bytes = 0
        try:
            self._send(number, backlog)
        except http2_library.StreamUnavailableError, http2_library.StreamProtocolError:
            self.discard(number)  # the stream was reset earlier in this flush
        return True

    def _send(self, number: int, backlog: BodyBacklog) -> None:
        h2 = self._h2
        room = self.limit.size
        # A request has no window until its head has been sent.
        with contextlib.suppress(http2_library.StreamUnavailableError):
            room = min(room, h2.stream_remote_window_size(number))
        if room <= 0:
            return  # until `wake`
        while room and backlog.parts:
            part = backlog.take(room)
            room -= len(part)
            self.size -= len(part)
            h2.send_data(number, part)
        if backlog.size:
            self._bulk[number] = backlog
            self.budget.charge(backlog.stream, backlog.size)
            return
        self.discard(number)
        if backlog.trailers is not None:
            end_stream(h2, number, backlog.trailers)
