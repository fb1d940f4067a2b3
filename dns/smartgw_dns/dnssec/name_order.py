"""An immutable set of names in canonical order (RFC 4034 6.1), for the neighbours in NSEC records.

It consists of short runs, and a change copies only the affected ones.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice

from smartgw_dns.zones.names import key_of_rank, rank

_RUN = 256


@dataclass(frozen=True, slots=True, eq=False)
class NameOrder:
    """The ranks of a zone's names (see `names.rank`). The apex is always the first."""

    _runs: list[list[bytes]]
    _firsts: list[bytes]

    @classmethod
    def of(cls, keys: Iterable[bytes]) -> "NameOrder":
        """Return the order of these names."""
        # A sort in one piece would keep other threads waiting.
        merged = heapq.merge(*map(sorted, _cut(map(rank, keys), 16 * _RUN)))
        runs = list(_cut(merged, _RUN))
        return cls(runs, [run[0] for run in runs])

    def changed(self, present: Mapping[bytes, bool]) -> "NameOrder":
        """Return the order with new names (True) and without present ones (False)."""
        if not present:
            return self
        runs, firsts = self._runs.copy(), self._firsts.copy()
        for key, wanted in present.items():
            ranked = rank(key)
            number = bisect_right(firsts, ranked) - 1
            run = runs[number].copy()
            at = bisect_left(run, ranked)
            if wanted:
                run.insert(at, ranked)
            else:
                del run[at]
            pieces = list(_cut(iter(run), _RUN if len(run) == 2 * _RUN else 2 * _RUN))
            runs[number : number + 1] = pieces
            firsts[number : number + 1] = [piece[0] for piece in pieces]
        return NameOrder(runs, firsts)

    def floor(self, ranked: bytes) -> bytes:
        """Return the highest rank up to this one, which must lie in the zone."""
        run = self._runs[bisect_right(self._firsts, ranked) - 1]
        return run[bisect_right(run, ranked) - 1]

    def after(self, ranked: bytes) -> Iterator[bytes]:
        """Yield the keys of all names with a higher rank."""
        first = max(0, bisect_right(self._firsts, ranked) - 1)
        for number in range(first, len(self._runs)):
            run = self._runs[number]
            for at in range(bisect_right(run, ranked), len(run)):
                yield key_of_rank(run[at])


def _cut(ranks: Iterator[bytes], size: int) -> Iterator[list[bytes]]:
    while run := list(islice(ranks, size)):
        yield run
