"""Limits how much input one connection processes in an event loop iteration.

A connection with more input pauses reading, and continues in a later iteration.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Protocol

from smartgw_hosts.http.chunked import ChunkedBody

MAX_REQUESTS = 16
"""Maximum number of pipelined requests in an event loop iteration."""
_TRUSTED, _MAX_DEBT = 2, 32
"""The debt, in unproductive steps, at which an address moves to the slow lane, and its maximum."""
_CREDIT = 3
"""The number of unproductive steps that one useful result cancels."""
_SLICE, _REST = 0.0001, 0.002
"""Seconds of work in the slow lane, and seconds of pause after that work."""
_MAX_HOLDERS = 10_000


class _Waiting(Protocol):
    """A connection with expensive work to do."""

    def go_on(self) -> None:
        """Do the next step of the work."""


_Lane = dict[str, dict[_Waiting, None]]
"""The waiting connections by address, in scheduling order."""


class TurnQueue:
    """Schedules connections with expensive work, one per event loop iteration.

    Client addresses are served round-robin, so an address with many connections does not delay the
    others. A request takes several iterations, and would wait behind a flood in each. So an address
    whose work has been unproductive moves to the slow lane, which pauses between steps. Otherwise
    the two lanes alternate.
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
        """Schedule one call of `connection.run_step`. `client_key` identifies the address."""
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
        """Record that work for an address had a useful result, such as a handshake or a request."""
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
            # Move this address behind all others.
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
