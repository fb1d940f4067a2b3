"""Limits the input that one connection processes in an event loop iteration.

A connection with more input continues in a later iteration, and does not read meanwhile.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Protocol

from smartgw_hosts.http.chunked import ChunkedBody

MAX_REQUESTS = 16
"""Maximum number of pipelined requests in an event loop iteration."""
_TRUSTED, _MAX_DEBT = 2, 32
"""Turns of an address that have led to nothing: so many are fast, and so many are remembered."""
_CREDIT = 3
"""Turns that a result makes up for."""
_SLICE, _REST = 0.0001, 0.002
"""Seconds of work in the slow lane, and of the rest after it."""
_MAX_HOLDERS = 10_000


class _Waiting(Protocol):
    """A connection with costly work."""

    def go_on(self) -> None:
        """Do the next part of the work."""


_Lane = dict[str, dict[_Waiting, None]]
"""The connections that wait, by address, the next one first."""


class TurnQueue:
    """The connections with costly work. Each event loop iteration continues one of them.

    Client addresses take turns, so one with many connections does not delay the others.
    A request takes several iterations, and would wait for a flood in each. So an address whose work
    has led to nothing gets the slow lane, which rests between its turns. Otherwise the lanes
    alternate.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._scheduled = self._resting = self._was_slow = False
        self._fast: _Lane = {}
        self._slow: _Lane = {}
        self._debts: dict[str, int] = {}
        self._slice = 0.0

    def add(self, holder: str, connection: _Waiting) -> None:
        """Schedule `connection.go_on` once. `holder`: as in `sharing.holder_of`."""
        self._lane(holder).setdefault(holder, {})[connection] = None
        self._schedule()

    def discard(self, holder: str, connection: _Waiting) -> None:
        """Remove a connection. Unknown connections are ignored."""
        lane = self._lane(holder)
        group = lane.get(holder)
        if group is not None and connection in group:
            del group[connection]
            if not group:
                del lane[holder]

    def credit(self, holder: str) -> None:
        """Note that work for an address has led to something, such as a handshake or a request."""
        self._set_debt(holder, self._debts.get(holder, 0) - _CREDIT)
        self._schedule()

    def _set_debt(self, holder: str, debt: int) -> None:
        before = self._lane(holder)
        if debt > 0:
            self._debts[holder] = min(debt, _MAX_DEBT)
        else:
            self._debts.pop(holder, None)
        after = self._lane(holder)
        if after is not before and holder in before:
            after[holder] = before.pop(holder)

    def _lane(self, holder: str) -> _Lane:
        return self._fast if self._debts.get(holder, 0) < _TRUSTED else self._slow

    def _due(self) -> _Lane:
        if not self._slow or self._resting or (self._was_slow and self._fast):
            return self._fast
        return self._slow

    def _schedule(self) -> None:
        if self._due() and not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._next)

    def _next(self) -> None:
        self._scheduled = False
        lane = self._due()
        if not lane:
            return
        self._was_slow = lane is self._slow
        holder = next(iter(lane))
        group = lane.pop(holder)
        connection = next(iter(group))
        del group[connection]
        if group:
            # Behind those of all other addresses.
            lane[holder] = group
        self._set_debt(holder, self._debts.get(holder, 0) + 1)
        if len(self._debts) > _MAX_HOLDERS:
            self._set_debt(next(iter(self._debts)), 0)
        begun = self._clock()
        try:
            connection.go_on()
        finally:
            if self._was_slow:
                self._slice += self._clock() - begun
            if self._slice >= _SLICE:
                self._slice = 0.0
                self._resting = True
                self._loop.call_later(_REST, self._wake)
            self._schedule()

    def _wake(self) -> None:
        self._resting = False
        self._schedule()


def feed(body: ChunkedBody, data: bytes, start: int) -> tuple[bytes, int, bytes]:
    """Decode a chunked body from `start`. Stop early if the data has very many chunks.

    Returns:
        The payload, the index after the decoded part, and the data to decode in the next iteration.
        If there is such data, the index is the end of `data`.

    Raises:
        MessageRefused: as `ChunkedBody.feed` does.
    """
    payload, end = body.feed_some(data, start)
    if body.done or end == len(data):
        return payload, end, b""
    return payload, len(data), data[end:]
