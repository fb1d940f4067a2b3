"""A pytest plugin that keeps the tests of daily usage and budgets from running across midnight.

Both start again at midnight UTC, in processes whose clocks a test does not control.
"""

import time
from pathlib import PurePath

import pytest

_DAY_SECONDS = 86_400
_FILE_SECONDS = {"integration": 30, "e2e": 120}
"""How long a file may take on a busy machine."""
_DAILY = (
    "features/dashboard/test_usage.py",
    "features/models/**",
    "features/remote/test_certificates_and_usage.py",
    "features/usage/**",
    "proxy/limits/**",
)


def seconds_to_wait(file: PurePath, now: float) -> float:
    """Return how long a test file must wait, so that it runs within one day."""
    remaining = _DAY_SECONDS - now % _DAY_SECONDS
    for level, seconds in _FILE_SECONDS.items():
        patterns = (f"**/tests/{level}/{pattern}" for pattern in _DAILY)
        if remaining < seconds and any(map(file.full_match, patterns)):
            return remaining
    return 0.0


@pytest.fixture(scope="module", autouse=True)
def _within_one_day(request: pytest.FixtureRequest) -> None:
    if seconds := seconds_to_wait(request.path, time.time()):
        time.sleep(seconds)
