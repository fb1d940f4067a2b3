"""Lets the requests of a host that has stopped or been replaced finish, and cuts the overdue ones.

A host cannot restart until it has exited. So an answer gets more than the shutdown timeout only
while another process or host serves the new requests.
"""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Final, Protocol

from smartgw_hosts.http.subscriptions import is_subscription
from smartgw_hosts.tasks import Tasks, check_shutdown_timeout, wait_at_most

LONG_DRAIN_SECONDS: Final = 300.0
"""For answers that may never end, and for all answers at a host that was told to stop."""
SWITCH_SECONDS: Final = 2.0
"""The time for all gateways to turn to the new process, and for their last requests to arrive."""
_CLOSE_SECONDS: Final = 1.0
"""The time for connections to close in an orderly way after the last request."""
_POLL_SECONDS: Final = 0.1
_FIRST_QUESTION_SECONDS: Final = 0.5
"""Most hosts have exited by then, and the gateways know of those that stop together."""
_QUESTION_SECONDS: Final = 2.0

_log = logging.getLogger(__name__)

type SubstituteCheck = Callable[[], Awaitable[bool | None]]
"""Asks the gateways whether other hosts serve this host's requests. None if none of them says."""


class Ending(Enum):
    """What is known about the end of a request."""

    CERTAIN = auto()
    """Its response has a length, or has not begun, so that its gateway's deadline applies."""
    UNKNOWN = auto()
    NEVER = auto()
    """It is a subscription."""


def ending_of(method: bytes, header_lines: Sequence[bytes]) -> Ending:
    """Return the ending of a request whose response has begun."""
    if any(line.lower().startswith(b"content-length:") for line in header_lines):
        return Ending.CERTAIN
    return Ending.NEVER if is_subscription(method, header_lines) else Ending.UNKNOWN


class OpenRequest(Protocol):
    """A request in progress."""

    def ending(self) -> Ending: ...

    def cut(self) -> None:
        """End the request in such a way that its response cannot look complete."""


def describe(endings: Iterable[Ending]) -> str:
    """Count requests for an operator, as in "2 unfinished answers". Return "" for none."""
    counts = Counter(ending is Ending.NEVER for ending in endings)
    names = (
        (counts[False], "unfinished answer", "unfinished answers"),
        (counts[True], "WebSocket or event stream", "WebSockets or event streams"),
    )
    return " and ".join(f"{n} {one if n == 1 else many}" for n, one, many in names if n)


class Drain:
    """The end of a host's requests.

    Attributes:
        timeout: The seconds that every request gets.
        is_replaced: Whether a newer process is this host.
        has_substitute: Whether other hosts serve this host's requests.
        cut: The requests that have been cut, each with its ending at that time.
    """

    def __init__(self, timeout: float, check: SubstituteCheck | None = None) -> None:
        self.timeout = check_shutdown_timeout(timeout)
        self.is_replaced = False
        self.has_substitute = False
        self.cut: dict[OpenRequest, Ending] = {}
        self._check = check

    def seconds_for(self, ending: Ending) -> float:
        """Return how long after the start of the drain a request is cut."""
        if self.is_replaced and ending is Ending.CERTAIN:
            return math.inf
        if (self.is_replaced or self.has_substitute) and ending is not Ending.NEVER:
            return max(self.timeout, LONG_DRAIN_SECONDS)
        return max(self.timeout, SWITCH_SECONDS) if self.is_replaced else self.timeout

    async def run(
        self,
        requests: Callable[[], Iterable[OpenRequest]],
        is_connected: Callable[[], bool],
        changed: asyncio.Event,
        started_at: float,
    ) -> None:
        """Return once the connections have closed, or have had their time.

        Args:
            changed: Is set when the last connection closes.
        """
        busy_at = time.monotonic()
        cut_earlier = len(self.cut)  # an app's agent drains on a signal, and again when it exits
        async with Tasks() as tasks:
            tasks.supervise(self._follow_substitutes, name="substitute checks")
            while is_connected():
                now = time.monotonic()
                for request in [each for each in requests() if each not in self.cut]:
                    ending = request.ending()
                    if now < started_at + self.seconds_for(ending):
                        busy_at = now
                    else:
                        self.cut[request] = ending
                        request.cut()
                earliest_end = started_at + self.seconds_for(Ending.NEVER)
                if now >= max(earliest_end, busy_at + _CLOSE_SECONDS):
                    break
                changed.clear()
                await wait_at_most(changed, _POLL_SECONDS)
        if text := describe([*self.cut.values()][cut_earlier:]):
            _log.warning("cut off %s; a longer --shutdown-timeout gives them more time", text)

    async def _follow_substitutes(self) -> None:
        """Keep asking, because the other hosts may be stopped next."""
        await asyncio.sleep(_FIRST_QUESTION_SECONDS)
        while self._check is not None and not self.is_replaced:
            answer = await self._check()
            if answer and not self.has_substitute:
                seconds = max(self.timeout, LONG_DRAIN_SECONDS)
                _log.info("another host serves new requests, so answers get up to %g s", seconds)
            if answer is not None:
                self.has_substitute = answer
            await asyncio.sleep(_QUESTION_SECONDS)
