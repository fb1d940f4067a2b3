"""Tests event loop lag statistics."""

from hypothesis import given
from hypothesis import strategies as st

from smartgw.control.workers.loop_lag import RECENT_SECONDS, Lag


def test_maximum_and_recent_lag() -> None:
    """A stall counts as recent for a few seconds and stays in the maximum."""
    lag = Lag()
    assert lag.recent(0.0) == lag.maximum == 0.0
    lag.record(12.0, 100.0)
    lag.record(0.01, 100.25)
    assert lag.recent(101.0) == 12.0
    assert lag.recent(100.0 + RECENT_SECONDS + 0.1) == 0.01
    assert lag.recent(200.0) == 0.0
    assert lag.maximum == 12.0


@given(st.lists(st.tuples(st.floats(0, 5), st.floats(0, 20)), max_size=50))
def test_recent_lag_is_the_maximum_of_the_last_ten_seconds(
    measurements: list[tuple[float, float]],
) -> None:
    """Recent lag is the maximum of the last ten seconds."""
    lag, now, samples = Lag(), 0.0, []
    for elapsed, seconds in measurements:
        now += elapsed
        lag.record(seconds, now)
        samples.append((now, seconds))
        assert lag.recent(now) == max(s for at, s in samples if at >= now - RECENT_SECONDS)
        assert len(lag._peaks) <= len(samples)
