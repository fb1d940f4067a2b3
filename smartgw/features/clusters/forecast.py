"""Computes which apps a change of the directory would move (contract 4.1)."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from smartgw_hosts.ownership.clusters import owner, sorted_ids


@dataclass(frozen=True, slots=True)
class Move:
    """An app whose owner would change."""

    app_id: str
    owner: str
    next_owner: str


def share(before: Iterable[str], after: Iterable[str]) -> float:
    """Return the exact share of all possible apps that would move, from 0 to 1.

    Both lists must have at least one cluster. The result depends on the hash modulo the least
    common multiple of both lengths, so one period is enough. The incomplete last period of 2**32 is
    negligible.
    """
    old, new = sorted_ids(before), sorted_ids(after)
    period = math.lcm(len(old), len(new))
    return sum(old[n % len(old)] != new[n % len(new)] for n in range(period)) / period


def moves(apps: Iterable[str], before: Iterable[str], after: Iterable[str]) -> list[Move]:
    """Return the apps that would move, in the given order."""
    old, new = sorted_ids(before), sorted_ids(after)
    candidates = (Move(app_id, owner(app_id, old), owner(app_id, new)) for app_id in apps)
    return [move for move in candidates if move.owner != move.next_owner]
