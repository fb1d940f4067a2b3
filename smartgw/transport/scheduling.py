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
_SLOW_LANE_DEBT, _MAX_DEBT = 2, 32
"""The debt at which an address moves to the slow lane, and the maximum debt. Both are measured in
unproductive steps.
"""
_CREDIT = 3
"""The number of unproductive steps that one useful result cancels."""
_SLOW_WORK_SECONDS, _SLOW_PAUSE_SECONDS = 0.0001, 0.002
"""Seconds of work in the slow lane, and seconds of pause after that work."""
_MAX_CLIENTS = 10_000


class _Waiting(Protocol):
    """A connection with expensive work to do."""

    def run_step(self) -> None:
        """Do the next step of the work."""


type _Lane = dict[str, dict[_Waiting, None]]
"""The waiting connections by address, in scheduling order."""


class FairScheduler:
    """Schedules connections with expensive work, one per event loop iteration.

    Client addresses are served round-robin, so an address with many connections does not delay the
    others. That alone is not enough, because a request takes several iterations and would wait
    behind a flood in each of them. An address whose work has been unproductive therefore moves to
    the slow lane, which pauses between steps. When the slow lane is not paused, the two lanes
    alternate.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._scheduled = self._slow_lane_paused = self._was_slow = False
        self._fast: _Lane = {}
        self._slow: _Lane = {}
        self._debts: dict[str, int] = {}
        self._slow_work_seconds = 0.0

    def add(self, client_key: str, connection: _Waiting) -> None:
        """Schedule one call of `connection.run_step`. `client_key` identifies the address."""
        self._lane(client_key).setdefault(client_key, {})[connection] = None
        self._schedule()

    def discard(self, client_key: str, connection: _Waiting) -> None:
        """Remove a connection. Unknown connections are ignored."""
        lane = self._lane(client_key)
        group = lane.get(client_key)
        if group is not None and connection in group:
            del group[connection]
            if not group:
                del lane[client_key]

    def credit(self, client_key: str) -> None:
        """Record that work for an address had a useful result, such as a handshake or a request."""
        self.charge(client_key, -_CREDIT)

    def charge(self, client_key: str, steps: int) -> None:
        """Add unproductive steps to an address's debt, or cancel some if `steps` is negative."""
        self._set_debt(client_key, self._debts.get(client_key, 0) + steps)
        self._schedule()

    def _set_debt(self, client_key: str, debt: int) -> None:
        old_lane = self._lane(client_key)
        if debt > 0:
            self._debts[client_key] = min(debt, _MAX_DEBT)
        else:
            self._debts.pop(client_key, None)
        new_lane = self._lane(client_key)
        if new_lane is not old_lane and client_key in old_lane:
            new_lane[client_key] = old_lane.pop(client_key)
        if len(self._debts) > _MAX_CLIENTS:
            self._set_debt(next(iter(self._debts)), 0)

    def _lane(self, client_key: str) -> _Lane:
        return self._fast if self._debts.get(client_key, 0) < _SLOW_LANE_DEBT else self._slow

    def _next_lane(self) -> _Lane:
        if not self._slow or self._slow_lane_paused or (self._was_slow and self._fast):
            return self._fast
        return self._slow

    def _schedule(self) -> None:
        if self._next_lane() and not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._run_next)

    def _run_next(self) -> None:
        self._scheduled = False
        lane = self._next_lane()
        if not lane:
            return
        self._was_slow = lane is self._slow
        client_key = next(iter(lane))
        group = lane.pop(client_key)
        connection = next(iter(group))
        del group[connection]
        if group:
            # Move this address behind all others.
            lane[client_key] = group
        self._set_debt(client_key, self._debts.get(client_key, 0) + 1)
        started = self._clock()
        try:
            connection.run_step()
        finally:
            if self._was_slow:
                self._slow_work_seconds += self._clock() - started
            if self._slow_work_seconds >= _SLOW_WORK_SECONDS:
                self._slow_work_seconds = 0.0
                self._slow_lane_paused = True
                self._loop.call_later(_SLOW_PAUSE_SECONDS, self._wake)
            self._schedule()

    def _wake(self) -> None:
        self._slow_lane_paused = False
        self._schedule()


def feed_chunks(body: ChunkedBody, data: bytes, start: int) -> tuple[bytes, int, bytes]:
    """Decode a chunked body from `start`. Stop early if the data has very many chunks.

    Returns:
        The payload, the index after the decoded part, and the data to decode in the next iteration.
        If there is such data, the index is the end of `data`.

    Raises:
        MessageRefused: as `ChunkedBody.feed` does.
    """
    payload, end = body.feed_batch(data, start)
    if body.done or end == len(data):
        return payload, end, b""
    return payload, len(data), data[end:]
