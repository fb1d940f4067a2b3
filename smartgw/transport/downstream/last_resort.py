"""The last resort under memory pressure: close connections of the network that has the most.

`ClientMemory` counts the large buffers, and acts first. This rule works without such a list. It
compares client networks by their connections, and the process's measured size says when to stop.

Hosts are compared in the same way, with their tenant or apps in place of a network. Their
connections are listed only while the host itself makes them hold more than an ordinary one does.
"""

import heapq
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from smartgw.transport.downstream.memory_levels import CLOSE_LARGEST, REFUSE_CONNECTIONS
from smartgw.transport.memory_holder import Holder
from smartgw.transport.memory_limit import CONNECTION_BYTES

BACKED_UP_BYTES: Final = 8 * CONNECTION_BYTES
"""The assumed size of a connection that cannot pass its data on. Without this, an office's many
idle connections would be closed before the fewer connections that have filled the memory.
"""
STREAM_BYTES: Final = CONNECTION_BYTES // 4
PROTECTED_BYTES: Final = 64 * CONNECTION_BYTES
"""A network of at most this size loses nothing, so that browsers and small teams are left alone."""
_ROUND_DIVISOR: Final = 4
"""A round leaves every network a quarter of what the largest had. Sizes are only estimates, so the
process is measured again before much smaller networks lose anything.
"""
PROXY_NETWORK: Final = ""
"""The network of a proxy's connections while they carry no client's request."""

_SETTLE_SECONDS: Final = 0.25
"""How long it takes until a round's effect can be measured."""
_GRACE_SECONDS: Final = 2.0
"""How long usage may stay urgent before other clients are refused after all."""
_REFUSE_SECONDS: Final = 1.0
"""How long a network that has lost connections cannot open new ones."""
_PAUSE_FACTOR: Final = 4
"""A round is followed by a pause of this many times its duration, which bounds the cost."""
_LOG_SECONDS: Final = 60.0

_log = logging.getLogger(__name__)


def connection_size(counted: int, *, is_backed_up: bool) -> int:
    """Estimate a connection's memory in bytes, given those that `ClientMemory` has counted."""
    return max(CONNECTION_BYTES + counted, BACKED_UP_BYTES if is_backed_up else 0)


def is_excessive(used: int, limit: int) -> bool:
    """Return whether so many bytes are in use that connections must be closed."""
    return CLOSE_LARGEST.is_reached(used, limit)


def is_urgent(used: int, limit: int) -> bool:
    return REFUSE_CONNECTIONS.is_reached(used, limit)


def is_much_in_sockets(in_sockets: int, limit: int) -> bool:
    """Return whether socket buffers, rather than the heap, are what fills a container."""
    return in_sockets > limit // 4


def choose_victims(
    holders: Iterable[Holder], size: int, *, only_full_sockets: bool = False
) -> list[Holder]:
    """Return the holders to close in order to free `size` bytes, or as many as are unprotected.

    Each victim comes from the network that is the largest at that point. `only_full_sockets` spares
    the holders with little in their sockets, but they still count toward their network's size.
    """
    totals: dict[str, int] = {}
    by_network: dict[str, list[Holder]] = {}
    for holder in holders:
        totals[holder.network] = totals.get(holder.network, 0) + holder.size
        if not only_full_sockets or holder.has_full_socket:
            by_network.setdefault(holder.network, []).append(holder)
    protected = max(PROTECTED_BYTES, max(totals.values(), default=0) // _ROUND_DIVISOR)
    largest_first: list[tuple[int, str]] = []
    for network, candidates in by_network.items():
        if totals[network] > protected:
            candidates.sort(key=lambda holder: (holder.activity, holder.size))
            largest_first.append((-totals[network], network))
    heapq.heapify(largest_first)
    victims: list[Holder] = []
    while size > 0 and largest_first:
        negative_total, network = heapq.heappop(largest_first)
        victim = by_network[network].pop()
        victims.append(victim)
        size -= victim.size
        remaining = -negative_total - victim.size
        if remaining > protected and by_network[network]:
            heapq.heappush(largest_first, (-remaining, network))
    return victims


def choose_victims_for_sockets(holders: list[Holder], size: int) -> list[Holder]:
    """Like `choose_victims`, but close only holders with full sockets.

    If those sockets hold enough, they alone are compared, so that a large idle network cannot
    shield them. Otherwise the buffers are mostly elsewhere, and a visitor's one download must not
    look like the largest next to a flood of quiet connections.
    """
    full = [holder for holder in holders if holder.has_full_socket]
    in_sockets: Counter[str] = Counter()
    for holder in full:
        in_sockets[holder.network] += holder.in_socket
    closable = sum(total for total in in_sockets.values() if total > PROTECTED_BYTES)
    return choose_victims(full if closable >= size else holders, size, only_full_sockets=True)


class Round(NamedTuple):
    """A round of closing connections.

    Attributes:
        size: the bytes to free.
        is_full: it responds to everything above the target, and not only to the latest growth.
        is_for_sockets: only socket buffers cause it, so closing anything else would not help.
    """

    size: int
    is_full: bool
    is_for_sockets: bool


class LastResort:
    """Closes connections in rounds, for as long as memory has to be freed.

    Sizes are in bytes, and times are monotonic.

    Attributes:
        refused: the networks that have just lost connections, and until when they get no new ones.
    """

    def __init__(
        self, holders: Callable[[], list[Holder]], on_closed: Callable[[str], None]
    ) -> None:
        """`on_closed` is called after each round, with the network that had the most."""
        self.refused: dict[str, float] = {}
        self._holders = holders
        self._on_closed = on_closed
        self._handled = 0  # the usage that earlier rounds have already responded to
        self._urgent_since = math.inf
        self._last_full_round = -math.inf
        self._last_closed = -math.inf
        self._paused_until = 0.0
        self._next_log = 0.0

    def next_round(self, used: int, limit: int, now: float, in_sockets: int = 0) -> Round | None:
        """Return the round that is due, if any.

        It frees everything above the target, but only once. A process often stays large after it
        has freed memory, and then reuses that memory. So later rounds respond only to growth,
        unless the usage remains urgent, or `in_sockets`, its part in socket buffers, is large. The
        kernel frees those at once, so the last round must have closed the wrong connections.
        """
        is_in_sockets = is_much_in_sockets(in_sockets, limit)
        is_overflowing = used > limit and is_in_sockets
        is_paused = now < self._paused_until and not is_overflowing
        if not is_excessive(used, limit) or is_paused:
            return None
        has_settled = now >= self._last_full_round + _SETTLE_SECONDS
        is_first = not self._handled
        is_repeated = not is_first and has_settled and (is_urgent(used, limit) or is_in_sockets)
        is_full = is_first or is_repeated
        target = int(limit * CLOSE_LARGEST.end)
        size = used - (target if is_full else max(target, self._handled))
        if size <= 0:
            return None
        return Round(size, is_full, is_for_sockets=is_repeated and not is_urgent(used, limit))

    def is_freeing(self, now: float) -> bool:
        """Return whether closing connections may still be enough, so nobody else is refused."""
        return now < min(self._last_closed, self._urgent_since) + _GRACE_SECONDS

    def step(self, used: int, limit: int, now: float, in_sockets: int = 0) -> None:
        """Record the current usage, and close connections if it is excessive."""
        if self.refused:
            self.refused = {network: end for network, end in self.refused.items() if now < end}
        self._urgent_since = min(self._urgent_since, now) if is_urgent(used, limit) else math.inf
        if not is_excessive(used, limit):
            self._handled = 0
        due = self.next_round(used, limit, now, in_sockets)
        if due is None:
            return
        started = time.perf_counter()
        choose = choose_victims_for_sockets if due.is_for_sockets else choose_victims
        victims = choose(self._holders(), due.size)
        self._paused_until = now + _PAUSE_FACTOR * (time.perf_counter() - started)
        if due.is_full:
            self._last_full_round = now
        self._handled = used
        if victims:
            self._close(victims, now)

    def _close(self, victims: list[Holder], now: float) -> None:
        self._last_closed = now
        for victim in victims:
            self.refused[victim.network] = now + _REFUSE_SECONDS
            victim.close()
        largest = victims[0].network
        self._on_closed(largest)
        if now >= self._next_log:
            self._next_log = now + _LOG_SECONDS
            name = "a proxy" if largest == PROXY_NETWORK else largest
            _log.warning("Memory is low; closing connections of %s, which has the most", name)
