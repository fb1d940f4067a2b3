"""Stores a week of one gateway's traffic within a fixed memory budget.

Steps are aligned to the wall clock, so that the steps of different gateways can be summed.
"""

import base64
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import Any, Final, NamedTuple

from smartgw.features.traffic.tally import Tally

MAX_BYTES: Final = 16 << 20
_SERIES_OVERHEAD_BYTES: Final = 900
"""The approximate size of an empty series."""
_EVICT_TO: Final = 0.9
"""The share of the budget that remains in use after an eviction."""
_MAX_NUMBER: Final = (1 << 32) - 1
_DECAY: Final = 0.98
"""Applied to a series' weight by each `trim`, so that recent traffic counts the most."""


class Tier(NamedTuple):
    """A resolution at which traffic is kept: `steps` steps of `seconds` each."""

    seconds: int
    steps: int


TIERS: Final = (Tier(10, 360), Tier(300, 288), Tier(3600, 168))
_SPARE_STEPS: Final = 2
"""Kept in addition, because a chart may end before the current step."""

SeriesKey = tuple[str, str]
"""A tenant and one of its apps, or "" for all its apps. An empty tenant stands for the gateway."""
ENTERED: Final[SeriesKey] = ("", "entered")
"""The requests that clients sent to this gateway."""
HANDLED: Final[SeriesKey] = ("", "handled")
"""Also includes requests from other clusters. It has a step whenever the gateway was running."""


class Track:
    """The steps of one series in one tier, packed into an array.

    Each record consists of the step's number, the length of the packed tally, and that tally.
    Steps without traffic take no space.
    """

    __slots__ = ("_last_length", "numbers")

    def __init__(self, data: bytes = b"", last_length: int = 0) -> None:
        self.numbers = array("I", data)
        self._last_length = last_length

    def add(self, step: int, tally: Tally) -> None:
        """Add a tally to a step."""
        numbers = self.numbers
        last = len(numbers) - self._last_length
        if numbers and numbers[last] == step:
            tally = Tally.sum((tally, Tally.unpack(numbers[last + 2 :])))
            del numbers[last:]
        packed = tally.pack()
        if tally.requests > _MAX_NUMBER:
            packed = [min(number, _MAX_NUMBER) for number in packed]
        numbers.extend([step, len(packed), *packed])
        self._last_length = 2 + len(packed)

    def keep(self, steps: range) -> None:
        """Drop leading records that are outside of `steps`."""
        numbers = self.numbers
        start = 0
        while start < len(numbers) and numbers[start] not in steps:
            start += 2 + numbers[start + 1]
        del numbers[:start]

    def records(self) -> Iterator[tuple[int, list[int]]]:
        """Return the current steps and their packed tallies. A step may appear more than once."""
        return _records(self.numbers[:])

    def dump(self) -> tuple[str, int]:
        """Return the track as JSON values."""
        return base64.b64encode(self.numbers).decode(), self._last_length


def _records(numbers: array[int]) -> Iterator[tuple[int, list[int]]]:
    start = 0
    while start < len(numbers):
        end = start + 2 + numbers[start + 1]
        yield numbers[start], numbers[start + 2 : end].tolist()
        start = end


@dataclass(slots=True)
class _Series:
    """The tracks of a series, one for each tier.

    Attributes:
        weight: The recent number of requests. The series with the lowest weight is evicted first.
        complete_since: Traffic before this Unix time may have been evicted.
    """

    tracks: tuple[Track, ...]
    weight: float
    complete_since: float

    @property
    def size(self) -> int:
        return _SERIES_OVERHEAD_BYTES + sum(4 * len(track.numbers) for track in self.tracks)


class History:
    """The traffic series of a gateway, its tenants and their apps. Times are Unix seconds.

    Attributes:
        size: The approximate memory use in bytes.
        evicted_at: The time of the latest eviction, or 0.
    """

    def __init__(self, max_bytes: int = MAX_BYTES, tiers: Sequence[Tier] = TIERS) -> None:
        self.size = 0
        self.evicted_at = 0.0
        self._max_bytes = max_bytes
        self._tiers = tiers
        self._series: dict[SeriesKey, _Series] = {}

    @property
    def is_full(self) -> bool:
        """Whether the history exceeds its budget, and needs a `trim`."""
        return self.size > self._max_bytes

    def add(self, key: SeriesKey, time: int, tally: Tally) -> None:
        """Add a tally to the steps that contain `time`."""
        series = self._series.get(key)
        if series is None:
            series = _Series(tuple(Track() for _ in self._tiers), 0.0, self.evicted_at)
            self._series[key] = series
        else:
            self.size -= series.size
        for tier, track in zip(self._tiers, series.tracks, strict=True):
            track.add(time // tier.seconds, tally)
        series.weight += tally.requests
        self.size += series.size

    def records(self, key: SeriesKey, tier: int) -> Iterator[tuple[int, list[int]]]:
        """Return the steps of a series in one tier. See `Track.records`."""
        series = self._series.get(key)
        return iter(()) if series is None else series.tracks[tier].records()

    def complete_since(self, key: SeriesKey) -> float:
        """Return the time before which a series may have lost traffic to an eviction."""
        series = self._series.get(key)
        return self.evicted_at if series is None else series.complete_since

    def forget(self, is_gone: Callable[[SeriesKey], bool]) -> None:
        """Drop some series."""
        for key in list(self._series):
            if is_gone(key):
                self.size -= self._series.pop(key).size

    def trim(self, now: float) -> None:
        """Drop expired steps, and evict series if the history is full."""
        retained = [_retained_steps(tier, now) for tier in self._tiers]
        for key in list(self._series):
            series = self._series[key]
            self.size -= series.size
            for track, steps in zip(series.tracks, retained, strict=True):
                track.keep(steps)
            series.weight *= _DECAY
            if any(track.numbers for track in series.tracks):
                self.size += series.size
            else:
                del self._series[key]
        if self.is_full:
            self._evict(now)

    def _evict(self, now: float) -> None:
        """Evict the quietest apps of the tenants that use the most memory."""
        sizes: Counter[str] = Counter()
        candidates: defaultdict[str, list[tuple[bool, float, str]]] = defaultdict(list)
        for (tenant, app_id), series in self._series.items():
            if tenant:
                sizes[tenant] += series.size
                # A tenant's total is evicted only after all of its apps.
                heappush(candidates[tenant], (not app_id, series.weight, app_id))
        largest = [(-size, tenant) for tenant, size in sizes.items()]
        heapify(largest)
        self.evicted_at = now
        while largest and self.size > _EVICT_TO * self._max_bytes:
            negative_size, tenant = heappop(largest)
            _, _, app_id = heappop(candidates[tenant])
            freed = self._series.pop((tenant, app_id)).size
            self.size -= freed
            if candidates[tenant]:
                heappush(largest, (negative_size + freed, tenant))

    def dump(self) -> Iterator[dict[str, Any]]:
        """Yield each series as a JSON object."""
        for key, series in self._series.items():
            yield {
                "key": key,
                "weight": series.weight,
                "complete_since": series.complete_since,
                "tracks": [track.dump() for track in series.tracks],
            }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Add a series from `dump`, which this history must not contain yet."""
        tenant, app_id = saved["key"]
        tracks = tuple(Track(base64.b64decode(data), length) for data, length in saved["tracks"])
        series = _Series(tracks, saved["weight"], saved["complete_since"])
        self._series[tenant, app_id] = series
        self.size += series.size


def _retained_steps(tier: Tier, now: float) -> range:
    current = int(now) // tier.seconds
    return range(current - tier.steps - _SPARE_STEPS, current + _SPARE_STEPS)
