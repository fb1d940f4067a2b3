"""Aggregates samples into a result row with medians and ranges.

Samples taken while other processes were busy are discarded. If too few remain, the quietest samples
are used and the row is flagged as noisy.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

MAX_OTHER_CORES = 0.2
"""A sample is discarded if other processes used more than this many cores."""
MIN_SAMPLES = 3
"""The minimum number of samples for a median, if that many exist."""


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

    return Row(
        case=case,
        proxy=proxy,
        cpu_us=median_of(lambda sample: sample.cpu_us),
        cpu_us_min=min(sample.cpu_us for sample in used),
        cpu_us_max=max(sample.cpu_us for sample in used),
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
