"""Tests the token bucket that paces bursts of work."""

import pytest

from smartgw_hosts.token_bucket import TokenBucket


def test_burst_then_steady_rate() -> None:
    """A burst is allowed immediately, followed by a fixed rate per second."""
    bucket = TokenBucket(100.0, 4.0)
    assert [bucket.take(10.0) for _ in range(4)] == [0.0] * 4
    assert bucket.take(10.0) == pytest.approx(0.01)
    started, now = 0, 10.0
    while now < 11.0:
        wait = bucket.take(now)
        started += wait == 0.0
        now += wait
    assert started == pytest.approx(100, abs=1)


def test_idle_time_does_not_exceed_the_burst() -> None:
    """Idle time does not exceed the burst."""
    bucket = TokenBucket(100.0, 2.0)
    assert bucket.take(0.0) == 0.0
    assert [bucket.take(1e6) == 0.0 for _ in range(3)] == [True, True, False]


def test_stalled_clock_adds_no_tokens() -> None:
    bucket = TokenBucket(10.0, 1.0)
    assert bucket.take(5.0) == 0.0
    assert bucket.take(5.0) > 0.0
    assert bucket.take(4.0) > 0.0
