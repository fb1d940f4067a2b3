"""Collects writes and flushes them together at the end of an event loop iteration.

The first write to a sleeping local process is expensive because it wakes the process up. Writes
that follow immediately are cheap.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any, Final

JOIN_LIMIT: Final = 16_384
"""Largest write that is worth copying to combine it with previously posted data."""
UNBUFFERED: Final = 1
"""The write buffer limit that pauses a protocol as soon as the socket is full. With 0, the event
loop's TLS transports would pause while they are empty.
"""
BYTES_WRITTEN: Final = "bytes_written"
"""The extra info with the total of all writes to the socket, including those that still wait."""
_MAX_UNREAD_BYTES: Final = 262_144


class FlushQueue:
    """The writers to flush at the end of this event loop iteration."""

    __slots__ = ("_callbacks", "_loop", "_scheduled", "_waiting")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: list[BufferedWriter] = []
        self._callbacks: list[Callable[[], None]] = []
        self._scheduled = False

    def add(self, writer: BufferedWriter) -> None:
        """Flush this writer at the end of the iteration."""
        if not self._scheduled:
            self._schedule()
        self._waiting.append(writer)

    def call_before_flush(self, work: Callable[[], None]) -> None:
        """Call `work` at the end of the iteration, before the flush. It may write more."""
        if not self._scheduled:
            self._schedule()
        self._callbacks.append(work)

    def _schedule(self) -> None:
        self._scheduled = True
        self._loop.call_soon(self._on_iteration_end)

    def _on_iteration_end(self) -> None:
        # Data produced by the callbacks is written in this iteration, without scheduling another.
        self.flush_all()
        self._scheduled = False
        if self._waiting or self._callbacks:
            self._schedule()

    def flush_all(self) -> None:
        """Flush all writers now.

        Slow callbacks call this first, so that they do not delay pending responses.
        """
        if self._callbacks:
            callbacks, self._callbacks = self._callbacks, []
            for work in callbacks:
                try:
                    work()
                except Exception as error:  # affects only this connection
                    self._loop.call_exception_handler(
                        {"message": "a connection's pre-flush callback failed", "exception": error}
                    )
        # Flushing a TLS writer posts records, which are written after all other data is encrypted.
        while self._waiting:
            waiting, self._waiting = self._waiting, []
            for writer in waiting:
                try:
                    writer.flush()
                except Exception as error:  # affects only this connection
                    self._loop.call_exception_handler(
                        {"message": "failed to write to a connection", "exception": error}
                    )
                    writer.abort()


def half_close(transport: asyncio.WriteTransport) -> None:
    """Close the sending side of a connection, unless the connection has closed.

    A write that fails closes the transport at once, and uvloop then raises from `write_eof`.
    """
    if not transport.is_closing():
        transport.write_eof()


def unread(fd: int) -> bytes:
    """Return the data that a socket still holds after a failed write, without blocking.

    Call it in `connection_lost`. Later the descriptor may belong to another connection.
    """
    with contextlib.suppress(OSError):
        borrowed = socket.socket(fileno=fd)
        try:
            borrowed.setblocking(False)
            return borrowed.recv(_MAX_UNREAD_BYTES)
        finally:
            borrowed.detach()
    return b""


class BufferedWriter:
    """An asyncio.Transport wrapper that adds `post`, for writes that can wait for the next flush.

    All methods preserve write order. Set `buffered` if the transport already has its own
    BufferedWriter, as TLS transports do, to write through immediately.
    """

    __slots__ = ("_buffered", "_flush_queue", "_posted", "_transport", "_written")

    def __init__(
        self, transport: asyncio.Transport, flush_queue: FlushQueue, *, buffered: bool = False
    ) -> None:
        self._transport = transport
        self._flush_queue = flush_queue
        self._buffered = buffered
        self._posted = b""
        self._written = 0

    def post(self, data: bytes) -> None:
        """Queue a small write, to be sent by the end of this event loop iteration."""
        self._written += len(data)
        if self._buffered:
            self._transport.write(data)
        elif self._posted:
            self._posted += data
        else:
            self._posted = data
            self._flush_queue.add(self)

    def join_posts(self) -> None:
        """Stop writing through, so that the posts of one iteration share a TLS record."""
        self._buffered = False

    def flush(self) -> None:
        """Write the posted data, unless the connection has closed."""
        data = self._posted
        if data:
            self._posted = b""
            if not self._transport.is_closing():
                self._transport.write(data)

    @property
    def has_posted(self) -> bool:
        """Whether there is data waiting to be flushed."""
        return bool(self._posted)

    def withdraw(self) -> bool:
        """Discard the posted data before it is sent, and return whether there was any."""
        posted, self._posted = self._posted, b""
        self._written -= len(posted)
        return bool(posted)

    def write(self, data: bytes) -> None:
        self._written += len(data)
        if self._posted and len(data) <= JOIN_LIMIT:
            data, self._posted = self._posted + data, b""
        elif self._posted:
            self.flush()
        self._transport.write(data)

    def writelines(self, data: tuple[bytes, ...]) -> None:
        for part in data:
            self._written += len(part)
        if self._posted:
            data = (self._posted, *data)
            self._posted = b""
        self._transport.writelines(data)

    def write_eof(self) -> None:
        if self._posted:
            self.flush()
        half_close(self._transport)

    def close(self) -> None:
        if self._posted:
            self.flush()
        self._transport.close()

    def abort(self) -> None:
        if self._posted:
            self.flush()
        self._transport.abort()

    def release(self, protocol: asyncio.BaseProtocol) -> asyncio.Transport:
        """Give the transport to another protocol. Do not use this writer after that."""
        if self._posted:
            self.flush()
        self._transport.set_protocol(protocol)
        return self._transport

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._transport.set_protocol(protocol)

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def set_write_buffer_limits(self, high: int) -> None:
        self._transport.set_write_buffer_limits(high)

    def get_write_buffer_size(self) -> int:
        return len(self._posted) + self._transport.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == BYTES_WRITTEN:
            # Under TLS is another writer, which counts the encrypted bytes. Ours are more only if
            # TLS has dropped some, because the connection was closing.
            return max(self._written, self._transport.get_extra_info(name, 0))
        return self._transport.get_extra_info(name, default)
