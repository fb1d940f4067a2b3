"""Aggregates samples into a result row with medians and ranges.

Samples taken while other processes were busy are discarded. If too few remain, the quietest samples
are used and the row is flagged as noisy.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Self

MAX_OTHER_CORES = 0.2
"""A sample is discarded if other processes used more than this many cores."""
MIN_SAMPLES = 3
"""The minimum number of samples for a median, if that many exist."""


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, lowest and highest value of one figure over several rounds."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Self:
        """Summarize the values. Raises ValueError if there are none."""
        ordered = sorted(values)
        return cls(median=median(ordered), low=ordered[0], high=ordered[-1])


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of one proxy.

    `cpu_us` (per request), `p50_us` and `p99_us` are in µs, and `rss` and `pss` are in MiB. `used`
    is the number of cores the proxy used, and `others` is the number used outside the benchmark.
    """

    cpu_us: float
    rps: float
    p50_us: float
    p99_us: float
    rss: float
    pss: float
    used: float
    others: float
    errors: int


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the results. Values that a case does not measure are None.

    `samples` is the number of samples used and `discarded` the number discarded. `noisy` means that
    even the samples used came from a busy machine. `idle_kib` is the memory per idle connection.
    `local_fallback_share` is the share of an installation's rate limit checks so far that skipped
    Valkey because it was slow or unavailable.
    """

    case: str
    proxy: str
    cpu_us: float | None = None
    cpu_us_min: float | None = None
    cpu_us_max: float | None = None
    rps: float | None = None
    p50_us: float | None = None
    p99_us: float | None = None
    rss_mib: float | None = None
    pss_mib: float | None = None
    used: float | None = None
    idle_kib: float | None = None
    samples: int = 1
    discarded: int = 0
    noisy: bool = False
    errors: int = 0
    local_fallback_share: float | None = None

    @property
    def cpu_spread(self) -> Spread:
        """The CPU time per request with its range, or zeros if it was not measured."""
        middle = self.cpu_us or 0
        return Spread(median=middle, low=self.cpu_us_min or middle, high=self.cpu_us_max or middle)


def usable_samples(samples: Sequence[Sample]) -> tuple[list[Sample], bool]:
    """Return the samples to use, and whether even those came from a busy machine."""
    quiet = [sample for sample in samples if sample.others <= MAX_OTHER_CORES]
    if len(quiet) >= min(MIN_SAMPLES, len(samples)):
        return quiet, False
    return sorted(samples, key=lambda sample: sample.others)[:MIN_SAMPLES], True


def row(case: str, proxy: str, samples: Sequence[Sample]) -> Row:
    """Build a row from the medians of the usable samples. Raises ValueError without samples."""
    used, noisy = usable_samples(samples)

    def median_of(value: Callable[[Sample], float]) -> float:
        return median(map(value, used))

    cpu_us = Spread.of(sample.cpu_us for sample in used)
    return Row(
        case=case,
        proxy=proxy,
        cpu_us=cpu_us.median,
        cpu_us_min=cpu_us.low,
        cpu_us_max=cpu_us.high,
        rps=median_of(lambda sample: sample.rps),
        p50_us=median_of(lambda sample: sample.p50_us),
        p99_us=median_of(lambda sample: sample.p99_us),
        rss_mib=median_of(lambda sample: sample.rss),
        pss_mib=median_of(lambda sample: sample.pss),
        used=median_of(lambda sample: sample.used),
        samples=len(used),
        discarded=len(samples) - len(used),
        noisy=noisy,
        errors=sum(sample.errors for sample in samples),
    )
