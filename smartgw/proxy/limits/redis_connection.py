"""A pipelined connection to Redis or Valkey, and its circuit breaker.

A single failure opens the breaker, and a successful probe closes it. Times are in seconds.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, cast

import hiredis

from smartgw.telemetry.counters import StoreFault
from smartgw_hosts.backoff import Backoff

_INITIAL_PROBE_DELAY: Final = 0.1
_MAX_PROBE_DELAY: Final = 0.6
"""Maximum delay between probes, so the breaker closes within 2 s of Redis recovering."""


ERRORS: Final = {
    "LOADING": StoreFault.LOADING,
    "READONLY": StoreFault.READONLY,
    "MASTERDOWN": StoreFault.READONLY,
    "NOREPLICAS": StoreFault.READONLY,
    "OOM": StoreFault.OUT_OF_MEMORY,
    "MISCONF": StoreFault.OUT_OF_MEMORY,
    "MOVED": StoreFault.MOVED,
    "ASK": StoreFault.MOVED,
    "TRYAGAIN": StoreFault.MOVED,
    "CLUSTERDOWN": StoreFault.MOVED,
    "NOAUTH": StoreFault.AUTH,
    "WRONGPASS": StoreFault.AUTH,
    "NOPERM": StoreFault.AUTH,
}
"""Maps Redis error prefixes to failure reasons."""


def classify_redis_error(error: str) -> StoreFault:
    """Classify a Redis error reply.

    Every word is checked because older servers put a script's error at the end.
    """
    for word in error.split():
        fault = ERRORS.get(word.lstrip("-"))
        if fault is not None:
            return fault
    return StoreFault.BAD_REPLY


class RedisBreaker:
    """The Redis circuit breaker. It starts open and closes after the first successful probe.

    Attributes:
        closed: whether Redis is in use.
        since: when the state last changed.
        missed: whether any request was charged only in memory.
        fault: the last error.
        doubted_until: local counts also apply until this time, because Redis missed the requests
            made during the outage.
    """

    __slots__ = ("_backoff", "closed", "doubted_until", "fault", "missed", "since", "window")

    def __init__(self, window: float) -> None:
        """`window` is the window length in seconds, after which an outage has no effect."""
        self.window = window
        self._backoff = Backoff(_INITIAL_PROBE_DELAY, _MAX_PROBE_DELAY)
        self.closed = False
        self.missed = False
        self.fault: StoreFault | None = None
        self.since = 0.0
        self.doubted_until = 0.0

    def open(self, fault: StoreFault, now: float) -> None:
        """Open the breaker after a failed command or probe."""
        if self.closed:
            self.since = now
            self.missed = True
        self.closed = False
        self.fault = fault

    def delay(self) -> float:
        """Return the seconds until the next probe, with exponential backoff."""
        return self._backoff.next_delay()

    def close(self, now: float) -> None:
        """Close the breaker after a successful probe."""
        if self.missed:
            self.enforce_local_counts(now)
        self.closed = True
        self.missed = False
        self._backoff.reset()
        self.since = now

    def enforce_local_counts(self, now: float) -> None:
        """Also enforce local counts for one window, because Redis may have lost data."""
        self.doubted_until = now + self.window


MAX_REPLY_BYTES: Final = 1 << 20
"""Maximum buffered reply size, over ten times the largest expected reply."""

type ReplyCallback = Callable[[object], None]


class StoreError(Exception):
    """Redis is unusable. The message is safe to log because it contains no secrets."""

    def __init__(self, fault: StoreFault, text: str) -> None:
        super().__init__(text)
        self.fault = fault


def error_from_reply(reply: str) -> StoreError:
    """Convert an error reply. It may echo our arguments, so only its first word is reported."""
    return StoreError(classify_redis_error(reply), f"replied with {reply.split(' ')[0][:40]}")


def pack(args: Sequence[str | bytes | int]) -> bytes:
    """Encode a command in the Redis protocol (RESP)."""
    # The hiredis type stub wrongly declares a one-element tuple.
    command: bytes = hiredis.pack_command(tuple(args))  # type: ignore[arg-type]
    return command


class RedisConnection(asyncio.Protocol):
    """A pipelined Redis connection.

    `on_lost` is called once with the reason when the connection closes. No `send` callback runs
    after that.
    """

    def __init__(self) -> None:
        self.on_lost: Callable[[StoreFault], None] | None = None
        self.lost: StoreFault | None = None
        self._transport: asyncio.Transport | None = None
        self._reader = hiredis.Reader()
        self._waiting: deque[ReplyCallback] = deque()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        reader, waiting = self._reader, self._waiting
        try:
            reader.feed(data)
            while (reply := reader.gets()) is not False:
                if not waiting:
                    self.close(StoreFault.BAD_REPLY)
                    return
                waiting.popleft()(reply)
                if self.lost is not None:
                    return
        except hiredis.ProtocolError:
            self.close(StoreFault.BAD_REPLY)
            return
        if reader.len() > MAX_REPLY_BYTES:
            self.close(StoreFault.BAD_REPLY)

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(StoreFault.CLOSED)

    def send(self, command: bytes, on_reply: ReplyCallback) -> None:
        """Send a packed command. `on_reply` gets the reply, possibly a hiredis.ReplyError."""
        assert self._transport is not None
        self._waiting.append(on_reply)
        self._transport.write(command)

    def redirect(self, on_reply: ReplyCallback) -> None:
        """Pass all outstanding replies to `on_reply` instead of their original callbacks."""
        for index in range(len(self._waiting)):
            self._waiting[index] = on_reply

    async def call(self, *args: str | bytes | int) -> object:
        """Send a command and return its reply. Used only during connection setup.

        Raises:
            StoreError: the reply is an error, or the connection is closed.
        """
        if self.lost is not None:
            raise StoreError(self.lost, "the connection is closed")
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()

        def on_reply(reply: object) -> None:
            if not future.done():
                future.set_result(reply)

        previous_callback = self.on_lost

        def lost(fault: StoreFault) -> None:
            if not future.done():
                future.set_exception(StoreError(fault, "the connection was closed"))
            if previous_callback is not None:
                previous_callback(fault)

        self.on_lost = lost
        try:
            self.send(pack(args), on_reply)
            reply = await future
        finally:
            self.on_lost = previous_callback
        if isinstance(reply, hiredis.ReplyError):
            raise error_from_reply(str(reply))
        return reply

    def close(self, fault: StoreFault = StoreFault.CLOSED) -> None:
        """Close the connection. The server may still run the commands that were sent."""
        if self.lost is not None:
            return
        self.lost = fault
        self._waiting.clear()
        if self._transport is not None:
            self._transport.abort()
        if self.on_lost is not None:
            self.on_lost(fault)
