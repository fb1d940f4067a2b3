"""Chooses one of an app's healthy hosts (contract 3.7).

`pick` takes the less loaded of two random hosts. It avoids suspect hosts and sends few requests to
hosts that keep failing. `pick_by_hash` always gives a caller the same host.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from hashlib import sha256
from itertools import accumulate
from typing import Protocol, TypeVar

FAILURES = 5
"""Consecutive failures after which a host counts as failing."""
TRIAL = 0.05
"""Fraction of its usual traffic that a failing host still gets, so that it can recover."""


class Candidate(Protocol):
    """The load and health of a host.

    Attributes:
        failures: consecutive failures of each app.
    """

    failures: dict[str, int]
    outstanding: int
    weight: int
    suspect: bool


class Placed(Protocol):
    """The identity and weight of a host, for rendezvous hashing."""

    @property
    def host_id(self) -> str: ...

    @property
    def weight(self) -> int: ...


Host = TypeVar("Host")
P = TypeVar("P", bound=Placed)
C = TypeVar("C", bound=Candidate)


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
    one, other = candidate(hosts[first]), candidate(hosts[second])
    if one.suspect or other.suspect:
        # This is rare, and a full scan is cheaper than a failed attempt on a suspect host.
        sound = [host for host in hosts if not candidate(host).suspect]
        if sound and len(sound) < count:
            weights = (candidate(host).weight for host in sound)
            return pick(
                hosts=sound,
                candidate=candidate,
                draw=draw,
                app_id=app_id,
                shares=tuple(accumulate(weights)),
            )
    if one.failures or other.failures:
        one_fails, other_fails = fails(one, app_id), fails(other, app_id)
        if one_fails != other_fails:
            # A host that fails fast has the fewest outstanding requests and would attract all
            # traffic.
            return one if one_fails == (draw() < TRIAL) else other
    # Take the second host only if it is less loaded both before and after adding this request. The
    # first test alone overloads low-weight hosts, and the second starves them.
    if (
        one.outstanding * other.weight > other.outstanding * one.weight
        and (one.outstanding + 1) * other.weight > (other.outstanding + 1) * one.weight
    ):
        return other
    return one


def fails(host: Candidate, app_id: str) -> bool:
    """Return whether all recent requests for this app failed at a host."""
    return host.failures.get(app_id, 0) >= FAILURES


def keep(hosts: Sequence[P], caller: bytes) -> P | None:
    """Return the host of a caller, or None without hosts.

    This is weighted rendezvous hashing. Every gateway finds the same host without shared state. If
    a host leaves, only its own callers move.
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
    # The sum may be rounded up to the total.
    second = bisect_right(shares, point if point < begin else point + weight)
    return first, min(second, len(shares) - 1)
