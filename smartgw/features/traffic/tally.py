"""Request counts that can be summed across gateways and over time."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

from smartgw.telemetry.traffic_counts import HostCounts, quantile_ms

HEADER_LENGTH: Final = 3
"""A packed tally starts with the requests, the failures and the number of its first bucket."""


@dataclass(slots=True)
class Tally:
    """A number of requests with their latency histogram.

    Quantiles cannot be summed, so they are computed only from the final histogram.

    Attributes:
        failed: The responses with a 5xx status, whether from the app or from a gateway.
        times: The histogram, as in `HostCounts.times`.
    """

    requests: int = 0
    failed: int = 0
    times: dict[int, int] = field(default_factory=dict)

    @classmethod
    def of(cls, counts: HostCounts) -> Self:
        """Return the tally of a host's counts."""
        return cls(counts.requests, counts.statuses[5], dict(counts.times))

    @classmethod
    def sum(cls, tallies: Iterable[Tally]) -> Self:
        """Return the sum of several tallies."""
        total = cls()
        for tally in tallies:
            total.add(tally)
        return total

    @classmethod
    def unpack(cls, numbers: Sequence[int]) -> Self:
        """Return the tally that `pack` encoded."""
        requests, failed, first_bucket = numbers[:HEADER_LENGTH]
        buckets = enumerate(numbers[HEADER_LENGTH:], first_bucket)
        return cls(requests, failed, {bucket: count for bucket, count in buckets if count})

    def pack(self) -> list[int]:
        """Encode the tally as a header, followed by the counts of consecutive buckets."""
        buckets = range(min(self.times, default=0), max(self.times, default=-1) + 1)
        counts = [self.times.get(bucket, 0) for bucket in buckets]
        return [self.requests, self.failed, buckets.start, *counts]

    def add(self, other: Tally, sign: int = 1) -> None:
        """Add another tally to this one, or subtract it with a `sign` of -1."""
        self.requests += sign * other.requests
        self.failed += sign * other.failed
        times = self.times
        for bucket, count in other.times.items():
            if total := times.get(bucket, 0) + sign * count:
                times[bucket] = total
            else:
                times.pop(bucket, None)

    def scaled(self, share: float) -> Tally:
        """Return a share of this tally, in whole requests."""
        times = {bucket: round(share * count) for bucket, count in self.times.items()}
        times = {bucket: count for bucket, count in times.items() if count}
        return Tally(round(share * self.requests), round(share * self.failed), times)

    def latency_ms(self, quantile: float) -> float | None:
        """Return a latency quantile in milliseconds, or None if no request was timed."""
        return round(quantile_ms(self.times, quantile), 1) if self.times else None
