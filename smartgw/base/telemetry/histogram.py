"""Counts durations by size, once for each request."""

from bisect import bisect_left
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

# Seconds. Fine below a millisecond, where the gateway's own cost shows; the last is a deadline.
_DURATIONS: Final = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    30.0,
)

# Without slots, which the compiler gives its classes anyhow and cannot have made for it.


@dataclass(eq=False)
class Histogram:
    """Counts observations by size.

    `bounds` ascend, and `counts` has one more element for larger values.
    """

    bounds: tuple[float, ...] = _DURATIONS
    counts: list[int] = field(default_factory=list)
    total: float = 0.0

    def __post_init__(self) -> None:
        if not self.bounds or any([a >= b for a, b in pairwise(self.bounds)]):
            raise ValueError(f"bounds must rise: {self.bounds}")
        self.counts = self.counts or [0] * (len(self.bounds) + 1)

    def observe(self, value: float) -> None:
        """Count one observation."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def add(self, other: "Histogram") -> None:
        """Add the observations of a histogram with the same bounds."""
        for index, count in enumerate(other.counts):
            self.counts[index] += count
        self.total += other.total
