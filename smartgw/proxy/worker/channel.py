"""The message channel between the control process and a worker, and its messages.

Both ends are gateway processes of the same version, so they exchange pickled objects. Features do
not add message types: their topics, events and calls are sent as `Publication`, `CallRequest` and
`CallResponse`.

Writes never block. If the other end stops reading, the channel is closed once the write buffer
reaches a limit.
"""

import asyncio
import copyreg
import itertools
import os
import pickle
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from enum import Enum, auto
from typing import Any, Final, NamedTuple, cast

from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.topics import ChannelEvent, Rpc
from smartgw.routing.access_config import (
    AppAccessConfig,
    BudgetGroup,
    IssuerRule,
    LlmConfig,
    TokenWeights,
    UnitBudgets,
)
from smartgw.routing.app_config import AppConfig, Sticky
from smartgw.routing.rules.document import UpstreamUrl, UrlUpstream
from smartgw.telemetry.counters import Histogram
from smartgw.telemetry.traffic_counts import HostCounts, TrafficCounts
from smartgw.transport.downstream.fullness import Fullness
from smartgw_hosts.protocol import messages as host_messages
from smartgw_hosts.tasks import JobErrors

CHANNEL_DESCRIPTOR: Final = 3
"""A worker process's end of the channel."""
LIMIT_TABLE: Final = "limits"
type Descriptors = Sequence[tuple[str, int]]
"""A worker's file descriptors, each with the name of its listener or with `LIMIT_TABLE`."""
_MAX_DESCRIPTORS: Final = 253
"""The most that Linux passes in one message (SCM_MAX_FD)."""
_NAMES_BYTES: Final = 4_096


def send_descriptors(sock: socket.socket, descriptors: Descriptors) -> None:
    """Send a worker its descriptors, before any message. Raises OSError."""
    names = " ".join(name for name, _ in descriptors).encode().ljust(_NAMES_BYTES)
    socket.send_fds(sock, [names], [descriptor for _, descriptor in descriptors])


def receive_descriptors(sock: socket.socket) -> Descriptors:
    """Wait for `send_descriptors`. The result is empty if the control process has exited."""
    names, descriptors, _, _ = socket.recv_fds(sock, _NAMES_BYTES, _MAX_DESCRIPTORS)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)  # plugin processes must not keep an address in use
    return list(zip(names.decode().split(), descriptors, strict=True))


class Configure(NamedTuple):
    """The first message to a worker, repeated on each reload. `settings` is a JSON dump."""

    settings: dict[str, Any]
    api: str | None
    process: ProcessConfig


class Signal(Enum):
    """A message without a value.

    After the initial state, a worker is sent `ACCEPT` to accept clients or `STAND_BY` to wait, and
    responds to both with `STARTED`. `REPORT` requests a `WorkerReport`.
    """

    ACCEPT = auto()
    STAND_BY = auto()
    STARTED = auto()
    REPORT = auto()
    STOP = auto()


class Publication(NamedTuple):
    """The value of an event or a topic, or one part of a keyed topic's changes."""

    name: str
    value: object
    deferred: bool = False


class Ack(NamedTuple):
    """Sent after each value of an acknowledged topic. The worker echoes it back."""

    topic: str
    version: int


class CallRequest(NamedTuple):
    """A call. The `CallResponse` has the same number."""

    name: str
    argument: object
    number: int


class CallResponse(NamedTuple):
    """The result of a `CallRequest`."""

    number: int
    value: object


class WorkerReport(NamedTuple):
    """A worker's statistics. `traffic` is reset with each report; the counters are cumulative."""

    counters: Mapping[str, Any]
    traffic: TrafficCounts
    connections: int = 0
    log_written: int = 0
    log_dropped: int = 0
    filling: bool = False
    memory: int = 0
    cpu: float = 0.0
    fullness: Fullness | None = None
    failing_jobs: tuple[JobErrors, ...] = ()
    lag: float = 0.0
    """The longest delay of the event loop since the last report, in seconds."""


Message = (
    Configure | Signal | DrainStep | Publication | Ack | CallRequest | CallResponse | WorkerReport
)


def _reduce_dataclass(value: Any) -> tuple[type, tuple[object, ...]]:
    return type(value), tuple(getattr(value, field.name) for field in fields(value) if field.init)


# Instances of mypyc-compiled classes need an explicit reducer to be pickled.
_COMPILED = (
    AppConfig,
    Sticky,
    HostCounts,
    TrafficCounts,
    Histogram,
    AppAccessConfig,
    BudgetGroup,
    IssuerRule,
    LlmConfig,
    TokenWeights,
    UnitBudgets,
    UpstreamUrl,
    UrlUpstream,
    host_messages.Description,
    host_messages.Message,
)
for _compiled in _COMPILED:
    copyreg.pickle(_compiled, _reduce_dataclass)


def encode(message: Message) -> bytes:
    """Serialize a message with a 4-byte big-endian length prefix."""
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return len(data).to_bytes(4, "big") + data


class FrameDecoder:
    """Splits a byte stream into messages."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Message]:
        """Process received bytes. Return the complete messages."""
        buffer = self._buffer
        buffer += data
        messages: list[Message] = []
        start = 0
        while len(buffer) - start >= 4:
            frame_end = start + 4 + int.from_bytes(buffer[start : start + 4], "big")
            if len(buffer) < frame_end:
                break
            messages.append(pickle.loads(buffer[start + 4 : frame_end]))
            start = frame_end
        del buffer[:start]
        return messages


HIGH_WATER = 256 << 10
"""Unsent bytes above which `wait_writable` blocks."""
MAX_UNSENT_BYTES = 8 << 20
"""Unsent bytes above which the other end is considered stuck and the channel is closed.

The largest unsent message is excluded, because tenants can influence message sizes and one large
message does not mean that the other end has stopped reading.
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
        self._frames = FrameDecoder()
        self._largest_unsent = 0
        self._transport: asyncio.Transport | None = None
        self._writable = asyncio.Event()
        self._writable.set()
        self._numbers = itertools.count()
        self._calls: dict[int, asyncio.Future[Any]] = {}

    async def connect(self, sock: socket.socket) -> None:
        """Open the channel on one end of a socketpair. The socket is closed if this fails."""
        try:
            sock.setblocking(False)
            await asyncio.get_running_loop().create_unix_connection(lambda: self, sock=sock)
        except BaseException:
            sock.close()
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
        if transport.get_write_buffer_size() - self._largest_unsent > MAX_UNSENT_BYTES:
            transport.abort()

    def notify[T](self, event: ChannelEvent[T], value: T) -> None:
        """Send an event."""
        self.send(Publication(event.name, value))

    async def call[T, R](self, call: Rpc[T, R], argument: T) -> R:
        """Send a request and wait for the response. Closing the channel does not end the wait."""
        number = next(self._numbers)
        response: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._calls[number] = response
        self.send(CallRequest(call.name, argument, number))
        try:
            return await response
        finally:
            del self._calls[number]

    def fail_calls(self) -> None:
        """Raise ConnectionError in every call that is waiting for a response."""
        for response in self._calls.values():
            if not response.done():
                response.set_exception(ConnectionError("the other process has exited"))

    async def wait_writable(self) -> None:
        """Wait until the other side has read most messages, or has closed the channel."""
        await self._writable.wait()

    def set_reading_paused(self, paused: bool) -> None:
        """Pause or resume reading, to apply backpressure to the other side."""
        if self._transport is not None and not self._transport.is_closing():
            if paused:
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
            if not isinstance(message, CallResponse):
                self._on_message(message)
            elif (response := self._calls.get(message.number)) and not response.done():
                response.set_result(message.value)

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._writable.set()
        self._on_closed()
