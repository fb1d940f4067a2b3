"""The check for assertions about elapsed time."""

import pytest

from tests.support.project.time_limits import time_limit_lines


@pytest.mark.parametrize(
    "source",
    [
        "assert time.monotonic() - started < 2",
        "assert 2 >= time.perf_counter() - started",
        "assert loop.time() - started == pytest.approx(2)",
        "took = time.monotonic() - started\nassert 1 < took < 2",
        "gaps.append(time.monotonic() - started)\nassert max(gaps) < 2",
        "def measure(): return time.monotonic() - started, 0\ngap, _ = measure()\nassert gap < 2",
        "time.sleep(PAUSE_SECONDS)\nassert reported_lag < PAUSE_SECONDS + 5",
    ],
)
def test_an_upper_bound_is_found(source: str) -> None:
    assert time_limit_lines(source) == [len(source.splitlines())]


@pytest.mark.parametrize(
    "source",
    [
        "took = time.monotonic() - started\nassert took > 2",
        "took = time.monotonic() - started\nassert errors < 2",
        "assert backoff(attempt) <= MAX_SECONDS",
    ],
)
def test_other_comparisons_are_allowed(source: str) -> None:
    assert time_limit_lines(source) == []
