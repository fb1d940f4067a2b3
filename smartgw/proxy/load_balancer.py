"""Chooses one of an app's healthy hosts.

`pick` takes the less loaded of two random hosts. It avoids suspect hosts, and those with a bad
`HostScore`. `pick_by_hash` always gives a caller the same host.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from hashlib import sha256
from itertools import accumulate
from typing import Final, TypeVar

from smartgw.routing.host_candidate import HostCandidate
from smartgw.routing.snapshot import HostEntry

_MAX_INSPECTED: Final = 10

Host = TypeVar("Host")
C = TypeVar("C", bound=HostCandidate)


def pick(
    hosts: Sequence[Host],
    candidate: Callable[[Host], C],
    draw: Callable[[], float],
    app_id: str,
    shares: Sequence[int] = (),
    *,
    client: str = "",
    is_read: bool = True,
    now: float = 0.0,
) -> C | None:
    """Choose a host by the power of two choices, or return None if there are no hosts.

    Args:
        candidate: returns a host's load and health.
        draw: returns random numbers in [0, 1).
        shares: cumulative host weights. If empty, all hosts are equally likely.
        client: the address of the request's client.
        now: the monotonic time in seconds.
    """
    count = len(hosts)
    if count < 2:
        return candidate(hosts[0]) if count else None
    first, second = _two_by_weight(shares, draw) if shares else _two_of(count, draw)
    first_host, second_host = candidate(hosts[first]), candidate(hosts[second])
    first_score, second_score = first_host.score_for(app_id), second_host.score_for(app_id)
    if first_score.is_suspected(client, now) and second_score.is_suspected(client, now):
        # Two bad hosts would pass for equals, so look for a good one to compare with.
        for offset in range(1, min(count, _MAX_INSPECTED)):
            neighbor = candidate(hosts[(second + offset) % count])
            if not neighbor.score_for(app_id).is_suspected(client, now):
                second_host = neighbor
                second_score = neighbor.score_for(app_id)
                break
    if first_host.suspect or second_host.suspect:
        # This is rare, and a full scan is cheaper than a failed attempt on a suspect host.
        healthy = [host for host in hosts if not candidate(host).suspect]
        if healthy and len(healthy) < count:
            shares = tuple(accumulate([candidate(host).weight for host in healthy]))
            return pick(
                healthy, candidate, draw, app_id, shares, client=client, is_read=is_read, now=now
            )
    first_score.reference = second_score.own
    second_score.reference = first_score.own
    # Take the second host only if it is less loaded both before and after adding this request. The
    # first test alone overloads low-weight hosts, and the second starves them.
    if (
        first_host.outstanding * second_host.weight > second_host.outstanding * first_host.weight
        and (first_host.outstanding + 1) * second_host.weight
        > (second_host.outstanding + 1) * first_host.weight
    ):
        return first_host if second_score.divert(first_score, client, is_read, now) else second_host
    return second_host if first_score.divert(second_score, client, is_read, now) else first_host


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


def _two_of(count: int, draw: Callable[[], float]) -> tuple[int, int]:
    """Return two different random indexes below `count`."""
    first = int(draw() * count)
    second = int(draw() * (count - 1))
    return first, second + 1 if second >= first else second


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
