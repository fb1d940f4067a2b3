"""Checks whether a host or peer that keeps requests waiting is still alive (contract 5.1).

Each host and each peer gateway has at most one check at a time, on a separate connection.
"""

import asyncio
from collections.abc import Coroutine
from typing import Protocol

from smartgw_hosts.registry.token_bucket import TokenBucket

RATE, BURST = 200.0, 20.0
"""Maximum checks per second and burst size, because thousands of hosts may be slow at once."""
_NEARLY = 0.99  # timers can fire slightly early
# A check that overruns its timeout by this many seconds means that this process stalled, not the
# host (contract 1.7).
_STALL = 0.5
# Seconds between two checks when the first failed immediately.
_PAUSE = 0.25


class Asked(Protocol):
    """A host, or one gateway of a peer.

    Attributes:
        last_response: monotonic time of its last response of any kind.
    """

    heard: float

    async def answers(self) -> bool:
        """Open a new connection. Return False if there is no response, not even a refusal."""

    def fell_silent(self) -> bool:
        """Retry elsewhere all requests for which that is safe.

        Return whether other requests are still waiting for this target.
        """


class Asking(Protocol):
    """The settings and counters that all liveness checks of a process share.

    Attributes:
        check_budget: limits the rate at which checks start.
        probe_after: seconds without a response before a check starts.
        connect_seconds: timeout of a check.
        silence: seconds without a response after which a host counts as unresponsive.
    """

    loop: asyncio.AbstractEventLoop
    questions: TokenBucket
    probe_after: float
    connect_seconds: float
    silence: float

    def spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a check in the background."""


class Liveness:
    """Checks one host or gateway while requests are waiting for it."""

    def __init__(self, asked: Asked, pools: Asking) -> None:
        self._asked = asked
        self._pools = pools
        self._asking = False

    def overdue(self, now: float) -> float:
        """Start a check for a slow request, unless there was a recent response.

        Return the time of the next call.
        """
        pools = self._pools
        due = self._asked.heard + pools.probe_after * _NEARLY
        if self._asking or now < due:
            return max(due, now + pools.probe_after / 2)
        wait = pools.questions.take(now)
        if not wait:
            self._asking = True
            pools.spawn(self._ask())
        return now + max(wait, pools.probe_after)

    async def _ask(self) -> None:
        """Repeat the check until there is a response or no request is waiting."""
        pools, asked = self._pools, self._asked
        since = began = pools.loop.time()
        try:
            while not await asked.answers() and asked.heard <= since:
                now = pools.loop.time()
                if now - began > pools.connect_seconds + _STALL:
                    since = now
                elif now - since >= pools.silence * _NEARLY and not asked.fell_silent():
                    return
                if now - began < _PAUSE:
                    await asyncio.sleep(_PAUSE)
                began = pools.loop.time()
            asked.heard = pools.loop.time()
        finally:
            self._asking = False
