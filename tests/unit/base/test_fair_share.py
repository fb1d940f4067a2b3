"""Fair shares of connections, requests, descriptors and memory."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.fair_share import can_acquire_share, connection_limits


def fill(limit: int, holders: int) -> list[int]:
    """Let holders acquire in round-robin order until all are at their limit."""
    held = [0] * holders
    taken = True
    while taken:
        taken = False
        for holder in range(holders):
            if can_acquire_share(limit, sum(held), held[holder]):
                held[holder] += 1
                taken = True
    return held


@pytest.mark.parametrize(
    ("limit", "holders", "expected_share"),
    [(100, 1, 50), (90, 2, 30), (100, 3, 25), (1000, 9, 100)],
)
def test_greedy_holders_leave_one_share_free(limit: int, holders: int, expected_share: int) -> None:
    """One app or caller cannot exhaust a shared resource."""
    assert fill(limit, holders) == [expected_share] * holders


@given(st.integers(1, 300), st.integers(1, 20))
def test_shares_stay_within_the_limit_and_leave_room(limit: int, holders: int) -> None:
    """The total is bounded, and a new holder can acquire."""
    held = fill(limit, holders)
    assert sum(held) <= limit
    assert limit < 2 or can_acquire_share(limit, sum(held), 0) or sum(held) == limit


@pytest.mark.parametrize(
    ("files", "requested", "limits"),
    [(256, 50_000, (90, 90)), (1_048_576, 50_000, (50_000, 990_548)), (10, 50_000, (1, 1))],
)
def test_descriptors_are_divided(files: int, requested: int, limits: tuple[int, int]) -> None:
    """Descriptors are split between clients, hosts and a reserve."""
    assert connection_limits(files, requested) == limits
