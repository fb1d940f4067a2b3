"""Tests challenge timestamps when the gateway's wall clock jumps."""

from smartgw.transport.upstream.issue_clock import IssueClock


def test_clock_step_does_not_invalidate_challenges() -> None:
    """Clock step does not invalidate challenges."""
    clock = IssueClock()
    assert clock.now_ms(100.0, 5000.0) == 5_000_000
    assert clock.now_ms(110.0, 8610.0) == 5_010_000
    assert clock.now_ms(120.0, 1420.0) == 5_020_000


def test_corrected_clock_is_adopted() -> None:
    """If a host rejects the timestamp and the wall clock has moved, it is used."""
    clock = IssueClock()
    issued = clock.offset(100.0, 5000.0)
    assert not clock.try_other_offset(issued, 110.0, 5010.2), "nothing else to try"
    assert clock.try_other_offset(issued, 120.0, 8620.0)
    assert clock.now_ms(120.0, 8620.0) == 8_620_000


def test_pending_challenges_are_retried_after_a_clock_correction() -> None:
    """Pending challenges are retried after a clock correction."""
    clock = IssueClock()
    issued = clock.offset(100.0, 5000.0)
    for _ in range(64):
        assert clock.try_other_offset(issued, 120.0, 8620.0)
        assert clock.now_ms(120.0, 8620.0) == 8_620_000


def test_a_host_that_lies() -> None:
    """A host that rejects a correct timestamp costs other hosts at most one attempt."""
    clock = IssueClock()
    right = clock.offset(100.0, 5000.0)
    assert clock.try_other_offset(right, 110.0, 8610.0), "the lie, while the wall clock is wrong"
    assert clock.now_ms(110.0, 8610.0) == 8_610_000
    wrong = clock.offset(110.0, 8610.0)
    for _ in range(2):
        assert clock.try_other_offset(wrong, 111.0, 8611.0), "an honest host refuses that"
        assert clock.now_ms(111.0, 8611.0) == 5_011_000
