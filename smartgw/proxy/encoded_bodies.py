"""Encodes response bodies in slices, so that compression never holds up other requests.

A small part of a body is encoded at once. Anything else waits in the response's backlog, and the
responses take turns in later iterations of the event loop. An upstream is not read while its
response has a backlog, which therefore holds at most one read or one flow control window.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from smartgw.routing.rules.routed import Encoder, Routed
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler

SLICE_BYTES: Final = 32 << 10
"""The most that is encoded in one step. The slowest coding takes about a millisecond for it."""
_TURN_SECONDS: Final = 0.002
"""How long an iteration of the loop may encode new parts, and also how long it may encode backlogs.
"""

type Ending = Callable[[Exchange], None]


class _Backlog:
    """The parts that wait to be encoded. `offset` bytes of the first one are done."""

    def __init__(self, exchange: Exchange, routed: Routed) -> None:
        self.exchange = exchange
        self.routed = routed
        self.parts: deque[bytes] = deque()
        self.offset = 0
        self.ending: Ending | None = None

    def take_slice(self) -> bytes:
        """Remove and return the next `SLICE_BYTES`, or all that is left."""
        taken: list[bytes] = []
        room = SLICE_BYTES
        while room and self.parts:
            part = self.parts[0]
            piece = part[self.offset : self.offset + room]
            taken.append(piece)
            room -= len(piece)
            self.offset += len(piece)
            if self.offset == len(part):
                self.parts.popleft()
                self.offset = 0
        return b"".join(taken)


class EncodedBodies:
    """Sends the bodies of the responses that have a `Routed.encoder`."""

    def __init__(self, handler: ExchangeHandler, loop: asyncio.AbstractEventLoop) -> None:
        self._handler = handler
        self._loop = loop
        self._backlogs: dict[Exchange, _Backlog] = {}
        """In the order of their turns."""
        self._spent = 0.0
        """The seconds that new parts have taken since the last turn."""
        self._is_scheduled = False

    def encode_now(self, encoder: Encoder, payload: bytes) -> bytes | None:
        """Return the encoded payload, or None if it has to wait and must be passed to `send`."""
        if not payload:
            return b""
        if len(payload) > SLICE_BYTES or self._spent >= _TURN_SECONDS:
            return None
        started = time.perf_counter()
        encoded = encoder.feed(payload)
        self._spent += time.perf_counter() - started
        self._schedule()
        return encoded

    def send(self, exchange: Exchange, routed: Routed, payload: bytes) -> None:
        """Encode and send a part of the body, now or in its turn."""
        if routed.encoder is None:  # the exchange has ended
            return
        backlog = self._backlogs.get(exchange)
        if backlog is None:
            encoded = self.encode_now(routed.encoder, payload)
            if encoded is not None:
                _write(exchange, encoded)
                return
            backlog = _Backlog(exchange, routed)
            self._backlogs[exchange] = backlog
            routed.has_backlog = True
            exchange.is_body_timed = False  # the wait is not the host's time
            if exchange.upstream is not None:
                exchange.upstream.pause_reading()
            self._schedule()
        backlog.parts.append(payload)

    def end(self, exchange: Exchange, routed: Routed, ending: Ending) -> None:
        """Send the end of the encoded body after any backlog, and then call `ending`."""
        backlog = self._backlogs.get(exchange)
        if backlog is not None:
            backlog.ending = ending
        elif routed.encoder is not None:
            _write(exchange, routed.encoder.end())
            if not exchange.ended:
                ending(exchange)

    def discard(self, exchange: Exchange) -> None:
        """Drop the backlog of an exchange that has ended."""
        self._backlogs.pop(exchange, None)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._take_turns)

    def _take_turns(self) -> None:
        self._is_scheduled = False
        self._spent = 0.0
        deadline = time.perf_counter() + _TURN_SECONDS
        while self._backlogs:
            backlog = self._backlogs.pop(next(iter(self._backlogs)))
            self._handler.run(backlog.exchange, self._send_slice, backlog)
            if time.perf_counter() >= deadline:
                self._schedule()
                return

    def _send_slice(self, exchange: Exchange, backlog: _Backlog) -> None:
        routed = backlog.routed
        assert routed.encoder is not None
        _write(exchange, routed.encoder.feed(backlog.take_slice()))
        if exchange.ended:
            return
        if backlog.parts:
            self._backlogs[exchange] = backlog
            return
        routed.has_backlog = False
        if backlog.ending is not None:
            self.end(exchange, routed, backlog.ending)
        elif not routed.is_client_behind:
            exchange.resume_response()


def _write(exchange: Exchange, encoded: bytes) -> None:
    if encoded:  # an empty chunk would end the body
        exchange.sent_bytes += len(encoded)
        exchange.downstream.send_body(encoded)
