"""Buckets refill exactly, and a call's budgets are charged atomically."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.clock import SECOND
from smartgw.proxy.limits import budgets
from smartgw.proxy.limits.budgets import (
    MAX_USAGE_FACTOR,
    REFILL_MS,
    Budget,
    BudgetsUnavailable,
    Charged,
    MemoryBudgets,
    Refused,
    UnitBucket,
)
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable

STEPS = st.lists(
    st.tuples(st.integers(0, 70_000), st.integers(-40, 90), st.booleans()), max_size=20
)


def memory() -> MemoryBudgets:
    """Return the budgets of one process."""
    return MemoryBudgets(WindowTable(Span.of(60), 1_000))


@given(st.integers(1, 70), STEPS)
def test_no_fraction_is_lost(limit: int, steps: list[tuple[int, int, bool]]) -> None:
    """Usage drains evenly over 60 s, however often the bucket is read."""
    bucket, used, now = UnitBucket(), Fraction(0), 0
    for elapsed, units, _ in steps:
        now += elapsed
        used = max(Fraction(0), used - Fraction(limit * elapsed, REFILL_MS))
        bucket.settle(now * 1_000, limit)
        wait = bucket.wait(units)
        assert (wait == 0) == (units <= 0 or used + units <= limit)
        if 0 < units <= limit and wait:
            early = used - Fraction(limit * (wait // 1_000 - 1), REFILL_MS)
            assert early + units > limit >= early - Fraction(limit, REFILL_MS) + units
        bucket.add(units)
        used = min(max(Fraction(0), used + units), Fraction(MAX_USAGE_FACTOR * limit))
        assert bucket.used == -(-used.numerator // used.denominator)


@given(st.tuples(st.integers(1, 60), st.integers(1, 60), st.integers(1, 90)), STEPS)
def test_all_budgets_change_or_none(
    limits: tuple[int, int, int], steps: list[tuple[int, int, bool]]
) -> None:
    """A call changes all budgets or none, in any order, and no bucket overfills."""
    counts, now, taken = memory(), 0, [0]
    names = ("app", "caller", "day")

    def budgets_costing(units: int) -> list[Budget]:
        return [
            Budget((name,), limit, None, units, refills=name != "day")
            for name, limit in zip(names, limits, strict=True)
        ]

    def remaining_units() -> list[int]:
        result = counts.charge(budgets_costing(0), now, now)
        assert isinstance(result, Charged)
        return [balance.remaining for balance in result.left]

    for elapsed, units, settles in steps:
        now += elapsed * 1_000
        before = remaining_units()
        if settles:
            counts.settle(budgets_costing(units), taken.pop() if taken else now, now, now)
        elif units > 0:
            result = counts.charge(budgets_costing(units), now, now)
            fits = all(units <= balance for balance in before)
            assert isinstance(result, Charged if fits else Refused)
            assert remaining_units() == [balance - units * fits for balance in before]
            taken.append(now)
        assert all(
            0 <= balance <= limit for balance, limit in zip(remaining_units(), limits, strict=True)
        )


def test_buckets_in_memory_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flood of new callers is rejected until existing buckets have refilled."""
    monkeypatch.setattr(budgets, "MAX_QUOTAS", 100)
    counts, now = memory(), SECOND

    def bucket(caller: str) -> list[Budget]:
        return [Budget((caller,), 60, None, 60, refills=True)]

    for number in range(100):
        assert isinstance(counts.charge(bucket(str(number)), now, now), Charged)
    assert isinstance(counts.charge(bucket("one"), now, now), BudgetsUnavailable)
    assert isinstance(counts.charge(bucket("7"), now, now), Refused)
    assert isinstance(counts.charge(bucket("one"), now + 60 * SECOND, now), Charged)
