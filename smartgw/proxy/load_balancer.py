"""Chooses one of an app's healthy hosts.

`pick` takes the less loaded of two random hosts, or the least loaded of a few. It avoids suspect
hosts, and those with a bad `HostScore`, but a queue always outweighs speed. `pick_by_hash` always
gives a caller the same host.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from hashlib import sha256
from itertools import accumulate
from typing import Final

from smartgw.routing.host_candidate import HostCandidate
from smartgw.routing.host_score import HostScore
from smartgw.routing.snapshot import HostEntry

_FEW_HOSTS: Final = 8
"""Up to this many hosts are all compared. It also bounds the search for a better host."""
_QUEUE: Final = 4
"""A host has a queue if it has this many more requests in progress than another.

With fewer, chance alone would often send the requests of a quiet app to a slow host.
"""


def pick[Host, C: HostCandidate](
    hosts: Sequence[Host],
    candidate: Callable[[Host], C],
    draw: Callable[[], float],
    app_id: str,
    shares: Sequence[int] = (),
    *,
    client: str = "",
    is_read: bool = True,
    now: float = 0.0,
    avoid_bad_hosts: bool = True,
) -> C | None:
    """Choose a host by the power of two choices, or return None if there are no hosts.

    Args:
        candidate: returns a host's load and health.
        draw: returns random numbers in [0, 1).
        shares: cumulative host weights. If empty, all hosts are equally likely.
        client: the address of the request's client.
        is_read: whether the request's method is safe, which makes it suitable as a trial.
        now: the monotonic time in seconds.
        avoid_bad_hosts: whether to consult the hosts' scores.
    """
    count = len(hosts)
    if count < 2:
        return candidate(hosts[0]) if count else None
    first, second = _two_by_weight(shares, draw) if shares else _two_of(count, draw)
    chosen, other = candidate(hosts[first]), candidate(hosts[second])
    if chosen.suspect or other.suspect:
        # This is rare, and a full scan is cheaper than a failed attempt on a suspect host.
        healthy = [host for host in hosts if not candidate(host).suspect]
        if healthy and len(healthy) < count:
            return pick(
                healthy,
                candidate,
                draw,
                app_id,
                tuple(accumulate([candidate(host).weight for host in healthy])),
                client=client,
                is_read=is_read,
                now=now,
                avoid_bad_hosts=avoid_bad_hosts,
            )
    if _is_less_loaded(other, chosen):
        chosen, other = other, chosen
    if avoid_bad_hosts:
        score, other_score = chosen.score_for(app_id), other.score_for(app_id)
        score.rival = other_score.evidence
        other_score.rival = score.evidence
        if score.is_avoided or score.is_worse_than(other_score, client):
            # The other host may be bad too, so look further.
            rivals = [other, *_neighbors(hosts, candidate, first, second)]
            better = _find_better(score, rivals, app_id, client)
            if better is None:
                score.reconsider(now)
            elif _choose_despite_score(chosen, better, app_id, client, now, is_read) is chosen:
                return chosen  # a trial, which a less loaded host must not take away
            else:
                chosen = better
    if 2 < count <= _FEW_HOSTS and chosen.outstanding:
        for host in _neighbors(hosts, candidate, first, second):
            if host.suspect or not _is_less_loaded(host, chosen):
                continue
            if not avoid_bad_hosts or _is_as_good(host, chosen, app_id, client):
                chosen = host
    return chosen


def pick_for_session[C: HostCandidate](
    own: C, other: C, app_id: str, client: str, now: float, *, is_read: bool
) -> C:
    """Choose a sticky session's `own` host, unless it keeps failing and the `other` does not."""
    score, other_score = own.score_for(app_id), other.score_for(app_id)
    score.rival = other_score.evidence
    if score.fails_everybody and score.is_worse_than(other_score, client):
        return _choose_despite_score(own, other, app_id, client, now, is_read)
    score.reconsider(now)
    return own


def _choose_despite_score[C: HostCandidate](
    worse: C, better: C, app_id: str, client: str, now: float, is_read: bool
) -> C:
    """Give a request that was drawn for the `worse` host to one of the two, and return that one."""
    score, better_score = worse.score_for(app_id), better.score_for(app_id)
    score.avoid(better_score, client, now, is_read=is_read)
    is_trial_due = score.is_trial_due(better_score, client, now)
    if is_trial_due or _relieves_queue(worse, better, app_id, client):
        score.begin_trial(client, now)
        return worse
    better_score.take_diverted_request()
    return better


def _relieves_queue(host: HostCandidate, busy: HostCandidate, app_id: str, client: str) -> bool:
    """Return whether a host should take a request from a `busy` one, however their speeds differ.

    Speed is known only from requests that have ended, whereas a queue shows trouble at once.
    """
    has_queue = (busy.outstanding - _QUEUE) * host.weight >= host.outstanding * busy.weight
    return has_queue and not host.score_for(app_id).fails_more_than(busy.score_for(app_id), client)


def _is_less_loaded(host: HostCandidate, other: HostCandidate) -> bool:
    # It must be less loaded both before and after adding this request. The first test alone
    # overloads low-weight hosts, and the second starves them.
    return (
        host.outstanding * other.weight < other.outstanding * host.weight
        and (host.outstanding + 1) * other.weight < (other.outstanding + 1) * host.weight
    )


def _neighbors[Host, C: HostCandidate](
    hosts: Sequence[Host], candidate: Callable[[Host], C], first: int, second: int
) -> list[C]:
    """Return a few hosts other than the two that were drawn."""
    count = len(hosts)
    indexes = [(second + offset) % count for offset in range(1, min(count, _FEW_HOSTS))]
    return [candidate(hosts[index]) for index in indexes if index != first]


def _find_better[C: HostCandidate](
    score: HostScore, rivals: list[C], app_id: str, client: str
) -> C | None:
    """Return the first host that is clearly better, and preferably is not avoided itself."""
    found = None
    for rival in rivals:
        rival_score = rival.score_for(app_id)
        if not rival.suspect and score.is_worse_than(rival_score, client):
            if not rival_score.is_avoided:
                return rival
            found = found or rival
    return found


def _is_as_good(host: HostCandidate, other: HostCandidate, app_id: str, client: str) -> bool:
    """Return whether a less loaded host may take a request that was not drawn for it.

    A host that answers wrongly but at once is always idle, and would otherwise get everything. But
    a warm host among cold ones looks the same, so it is passed over only while the other host
    has a single request.
    """
    if _relieves_queue(host, other, app_id, client):
        return True
    score, other_score = host.score_for(app_id), other.score_for(app_id)
    may_be_placeholder = other.outstanding == 1 and score.is_far_quicker_than(other_score)
    return not (may_be_placeholder or score.is_avoided or score.is_worse_than(other_score, client))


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
