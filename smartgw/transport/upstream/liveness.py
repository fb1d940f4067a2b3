"""Checks whether a slow host or peer is still alive.

Each host and each peer gateway has at most one check at a time, on a separate connection.
"""

import asyncio
from collections.abc import Coroutine
from typing import Protocol

from smartgw_hosts.token_bucket import TokenBucket

CHECK_RATE, CHECK_BURST = 200.0, 20.0
"""Maximum checks per second and burst size, because thousands of hosts may be slow at once."""
_TIMER_FACTOR = 0.99  # timers can fire slightly early
# A check that overruns its timeout by this many seconds means that this process stalled, not the
# host.
_STALL_SECONDS = 0.5
# Seconds between two checks when the first failed immediately.
_PAUSE_SECONDS = 0.25


class CheckTarget(Protocol):
    """A host, or one gateway of a peer.

    Attributes:
        last_response: monotonic time of its last response of any kind.
    """

    last_response: float

    async def is_reachable(self) -> bool:
        """Open a new connection. Return False if there is no response, not even a refusal."""

    def on_unresponsive(self) -> bool:
        """Retry the waiting requests elsewhere, if they are safe to retry.

        Return whether other requests are still waiting for this target.
        """


class CheckContext(Protocol):
    """The settings and counters that all liveness checks of a process share.

    Attributes:
        check_budget: limits the rate at which checks start.
        probe_after: seconds without a response before a check starts.
        connect_seconds: timeout of a check.
        silence: seconds without a response after which a host counts as unresponsive.
    """

    loop: asyncio.AbstractEventLoop
    check_budget: TokenBucket
    probe_after: float
    connect_seconds: float
    silence: float

    def spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a check in the background."""


class LivenessCheck:
    """Checks one host or gateway while requests are waiting for it."""

    def __init__(self, target: CheckTarget, pools: CheckContext) -> None:
        self._target = target
        self._pools = pools
        self._checking = False

    def overdue(self, now: float) -> float:
        """Start a check for a slow request, unless there was a recent response.

        Return the time of the next call.
        """
        pools = self._pools
        due = self._target.last_response + pools.probe_after * _TIMER_FACTOR
        if self._checking or now < due:
            return max(due, now + pools.probe_after / 2)
        wait = pools.check_budget.take(now)
        if not wait:
            self._checking = True
            pools.spawn(self._check())
        return now + max(wait, pools.probe_after)

    async def _check(self) -> None:
        """Repeat the check until there is a response or no request is waiting."""
        pools, target = self._pools, self._target
        since = started = pools.loop.time()
        try:
            while not await target.is_reachable() and target.last_response <= since:
                now = pools.loop.time()
                if now - started > pools.connect_seconds + _STALL_SECONDS:
                    since = now
                elif now - since >= pools.silence * _TIMER_FACTOR and not target.on_unresponsive():
                    return
                if now - started < _PAUSE_SECONDS:
                    await asyncio.sleep(_PAUSE_SECONDS)
                started = pools.loop.time()
            target.last_response = pools.loop.time()
        finally:
            self._checking = False
