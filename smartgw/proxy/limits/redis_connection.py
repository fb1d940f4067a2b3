"""A pipelined connection to Redis or Valkey, and its circuit breaker (contract 6.6).

One failure opens the breaker. A trial charge with an answer in time closes it. Times are in
seconds.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, cast

import hiredis

from smartgw.base.telemetry.counters import StoreFault

_FIRST: Final = 0.1
_LAST: Final = 0.6
"""Maximum delay of a trial. The breaker closes within 2 s after the store is back."""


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
"""The fault for the first word of an error response."""


def fault_of(error: str) -> StoreFault:
    """Return the fault for an error response of the store.

    Older servers put the script's error at the end.
    """
    for word in error.split():
        fault = ERRORS.get(word.lstrip("-"))
        if fault is not None:
            return fault
    return StoreFault.BAD_REPLY


class StoreBreaker:
    """The circuit breaker. It is open until the first trial succeeds.

    Attributes:
        closed: the store is in use.
        since: time of the last change.
        missed: a request was charged in memory only.
        fault: the last error.
        doubted_until: until then, the counts of this process apply as well. The store does not know
            the requests from the time when it was away.
    """

    __slots__ = ("_delay", "_term", "closed", "doubted_until", "fault", "missed", "since")

    def __init__(self, term: float) -> None:
        """`term`: length of a window in seconds. After that, an outage has no effect."""
        self._term = term
        self._delay = _FIRST
        self.closed = False
        self.missed = False
        self.fault: StoreFault | None = None
        self.since = 0.0
        self.doubted_until = 0.0

    def open(self, fault: StoreFault, now: float) -> None:
        """Open the breaker after a failure of the store or of a trial."""
        if self.closed:
            self.since = now
            self.missed = True
        self.closed = False
        self.fault = fault

    def delay(self) -> float:
        """Return the seconds until the next trial. They increase with each failure."""
        delay, self._delay = self._delay, min(_LAST, 2 * self._delay)
        return delay

    def close(self, now: float) -> None:
        """Close the breaker after a successful trial."""
        if self.missed:
            self.doubt(now)
        self.closed = True
        self.missed = False
        self._delay = _FIRST
        self.since = now

    def doubt(self, now: float) -> None:
        """Apply the counts of this process too, because the store may have lost data."""
        self.doubted_until = now + self._term


_MOST_BYTES: Final = 1 << 20
"""No answer that we ask for is a tenth of it."""

Answered = Callable[[object], None]


class StoreError(Exception):
    """The store cannot be used.

    `fault` is the reason. The message is for the log and has no secrets.
    """

    def __init__(self, fault: StoreFault, text: str) -> None:
        super().__init__(text)
        self.fault = fault


def pack(words: Sequence[str | bytes | int]) -> bytes:
    """Return a command in the wire protocol."""
    # hiredis tells type checkers that a command has one word.
    command: bytes = hiredis.pack_command(tuple(words))  # type: ignore[arg-type]
    return command


class StoreConnection(asyncio.Protocol):
    """A connection from `store_places.connect`.

    `on_lost` is called once with the fault when the connection ends. No callback of `send` follows
    it.
    """

    def __init__(self) -> None:
        self.on_lost: Callable[[StoreFault], None] | None = None
        self.lost: StoreFault | None = None
        self._transport: asyncio.Transport | None = None
        self._reader = hiredis.Reader()
        self._waiting: deque[Answered] = deque()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        reader, waiting = self._reader, self._waiting
        try:
            reader.feed(data)
            while (answer := reader.gets()) is not False:
                if not waiting:
                    self.close(StoreFault.BAD_REPLY)
                    return
                waiting.popleft()(answer)
                if self.lost is not None:
                    return
        except hiredis.ProtocolError:
            self.close(StoreFault.BAD_REPLY)
            return
        if reader.len() > _MOST_BYTES:
            self.close(StoreFault.BAD_REPLY)

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(StoreFault.CLOSED)

    def send(self, command: bytes, answered: Answered) -> None:
        """Send a packed command. `answered` gets the answer, which may be a hiredis.ReplyError."""
        assert self._transport is not None
        self._waiting.append(answered)
        self._transport.write(command)

    def redirect(self, answered: Answered) -> None:
        """Pass the answers that are still outstanding to `answered` instead."""
        for index in range(len(self._waiting)):
            self._waiting[index] = answered

    async def call(self, *words: str | bytes | int) -> object:
        """Send a command and return its answer. Only for the setup of a connection.

        Raises:
            StoreError: the answer is an error, or the connection has ended.
        """
        if self.lost is not None:
            raise StoreError(self.lost, "the connection has ended")
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()

        def answered(answer: object) -> None:
            if not future.done():
                future.set_result(answer)

        before = self.on_lost

        def lost(fault: StoreFault) -> None:
            if not future.done():
                future.set_exception(StoreError(fault, "the connection ended"))
            if before is not None:
                before(fault)

        self.on_lost = lost
        try:
            self.send(pack(words), answered)
            answer = await future
        finally:
            self.on_lost = before
        if isinstance(answer, hiredis.ReplyError):
            # The words of a server, which may repeat ours: only the first is told.
            raise StoreError(fault_of(str(answer)), f"answers {str(answer).split(' ')[0][:40]}")
        return answer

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
