"""Chooses one of an app's healthy hosts.

`pick` takes the less loaded of two random hosts. It avoids suspect hosts and sends few requests to
hosts that keep failing. `pick_by_hash` always gives a caller the same host.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from hashlib import sha256
from itertools import accumulate
from typing import Protocol, TypeVar

from smartgw.routing.snapshot import HostEntry

FAILURE_THRESHOLD = 5
"""Consecutive failures after which a host counts as failing."""
PROBE_FRACTION = 0.05
"""Fraction of its usual traffic that a failing host still gets, so that it can recover."""


class HostCandidate(Protocol):
    """The load and health of a host.

    Attributes:
        failures: consecutive failures of each app.
    """

    failures: dict[str, int]
    outstanding: int
    weight: int
    suspect: bool


Host = TypeVar("Host")
C = TypeVar("C", bound=HostCandidate)


def pick(
    hosts: Sequence[Host],
    candidate: Callable[[Host], C],
    draw: Callable[[], float],
    app_id: str,
    shares: Sequence[int] = (),
) -> C | None:
    """Choose a host by the power of two choices, or return None if there are no hosts.

    Args:
        candidate: returns a host's load and health.
        draw: returns random numbers in [0, 1).
        shares: cumulative host weights. If empty, all hosts are equally likely.
    """
    count = len(hosts)
    if count < 2:
        return candidate(hosts[0]) if count else None
    if shares:
        first, second = _two_by_weight(shares, draw)
    else:
        first = int(draw() * count)
        second = int(draw() * (count - 1))
        if second >= first:
            second += 1
    first_host, second_host = candidate(hosts[first]), candidate(hosts[second])
    if first_host.suspect or second_host.suspect:
        # This is rare, and a full scan is cheaper than a failed attempt on a suspect host.
        healthy = [host for host in hosts if not candidate(host).suspect]
        if healthy and len(healthy) < count:
            weights = (candidate(host).weight for host in healthy)
            return pick(
                hosts=healthy,
                candidate=candidate,
                draw=draw,
                app_id=app_id,
                shares=tuple(accumulate(weights)),
            )
    if first_host.failures or second_host.failures:
        first_failing, second_failing = (
            is_failing(first_host, app_id),
            is_failing(second_host, app_id),
        )
        if first_failing != second_failing:
            # A host that fails fast has the fewest outstanding requests and would attract all
            # traffic.
            return first_host if first_failing == (draw() < PROBE_FRACTION) else second_host
    # Take the second host only if it is less loaded both before and after adding this request. The
    # first test alone overloads low-weight hosts, and the second starves them.
    if (
        first_host.outstanding * second_host.weight > second_host.outstanding * first_host.weight
        and (first_host.outstanding + 1) * second_host.weight
        > (second_host.outstanding + 1) * first_host.weight
    ):
        return second_host
    return first_host


def is_failing(host: HostCandidate, app_id: str) -> bool:
    """Return whether all recent requests for this app failed at a host."""
    return host.failures.get(app_id, 0) >= FAILURE_THRESHOLD


def pick_by_hash(hosts: Sequence[HostEntry], caller: bytes) -> HostEntry | None:
    """Return the host assigned to a caller, or None if there are no hosts.

    This uses weighted rendezvous hashing, so every gateway picks the same host without shared
    state. When a host is removed, only that host's callers are reassigned.
    """
    best, highest = None, -1.0
    for host in hosts:
        digest = sha256(b"%b\0%b" % (host.host_id.encode(), caller)).digest()
        # Adding 0.5 to 52 bits keeps the float inside (0, 1), so its logarithm is negative.
        point = ((int.from_bytes(digest[:8], "big") >> 12) + 0.5) / (1 << 52)
        score = -host.weight / math.log(point)
        if score > highest:
            best, highest = host, score
    return best


def _two_by_weight(shares: Sequence[int], draw: Callable[[], float]) -> tuple[int, int]:
    """Return two different random indexes, drawn by weight."""
    total = shares[-1]
    first = bisect_right(shares, draw() * total)
    begin = shares[first - 1] if first else 0
    weight = shares[first] - begin
    point = draw() * (total - weight)
    # Floating-point rounding can make the value equal to the total.
    second = bisect_right(shares, point if point < begin else point + weight)
    return first, min(second, len(shares) - 1)
