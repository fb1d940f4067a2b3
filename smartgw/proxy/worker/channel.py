"""The message channel between the control process and a worker.

Writes never block. A side that does not read gets no more messages after a limit.
"""

import asyncio
import itertools
import socket
from collections.abc import Callable
from typing import Any, cast

from smartgw.proxy.worker.messages import Frames, Message, Publication, Request, Response, encode
from smartgw.proxy.worker.topics import Call, Event, R, T

HIGH_WATER = 256 << 10
"""Bytes that wait for the other side before `room` does."""
MOST_WAITING = 8 << 20
"""Unsent bytes after which the other side counts as stuck and the channel is closed.

The largest unsent message does not count. Tenants influence the size of messages, and a size alone
says nothing about whether the other side is reading.
"""


class Channel(asyncio.Protocol):
    """One end of the channel.

    `on_message` is called for each message except responses, and `on_closed` once.
    """

    def __init__(
        self, on_message: Callable[[Message], None], on_closed: Callable[[], None]
    ) -> None:
        self._on_message = on_message
        self._on_closed = on_closed
        self._frames = Frames()
        self._largest_unsent = 0
        self._transport: asyncio.Transport | None = None
        self._room = asyncio.Event()
        self._room.set()
        self._numbers = itertools.count()
        self._calls: dict[int, asyncio.Future[Any]] = {}

    async def connect(self, end: socket.socket) -> None:
        """Open the channel on one end of a socketpair. The socket is closed if this fails."""
        try:
            end.setblocking(False)
            await asyncio.get_running_loop().create_unix_connection(lambda: self, sock=end)
        except BaseException:
            end.close()
            raise

    def send(self, message: Message) -> None:
        """Send a message. It is lost if the channel is closed."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        data = encode(message)
        still_unsent = min(self._largest_unsent, transport.get_write_buffer_size())
        self._largest_unsent = max(still_unsent, len(data))
        transport.write(data)
        if transport.get_write_buffer_size() - self._largest_unsent > MOST_WAITING:
            transport.abort()

    def notify(self, event: Event[T], value: T) -> None:
        """Send an event."""
        self.send(Publication(event.name, value))

    async def call(self, call: Call[T, R], argument: T) -> R:
        """Send a request and wait for the response, even if the channel closes."""
        number = next(self._numbers)
        response: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._calls[number] = response
        self.send(Request(call.name, argument, number))
        try:
            return await response
        finally:
            del self._calls[number]

    def fail_calls(self) -> None:
        """Raise ConnectionError in every call that is waiting for a response."""
        for response in self._calls.values():
            if not response.done():
                response.set_exception(ConnectionError("the other process has exited"))

    async def room(self) -> None:
        """Wait until the other side has read most messages, or has closed the channel."""
        await self._room.wait()

    def behind(self, so: bool) -> None:
        """Pause or resume reading, so that `room` waits on the other side."""
        if self._transport is not None and not self._transport.is_closing():
            if so:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def close(self) -> None:
        """Close the channel after all messages are sent."""
        if self._transport is not None:
            self._transport.close()

    # ---- asyncio.Protocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=HIGH_WATER)

    def data_received(self, data: bytes) -> None:
        for message in self._frames.feed(data):
            if not isinstance(message, Response):
                self._on_message(message)
            elif (response := self._calls.get(message.number)) and not response.done():
                response.set_result(message.value)

    def pause_writing(self) -> None:
        self._room.clear()

    def resume_writing(self) -> None:
        self._room.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._room.set()
        self._on_closed()
