"""Table-driven and property tests of renewal, orders, CAA, leases and rejections."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_certs.caa import Caa, CaaLook, CaaQuestion, CaaVerdict
from smartgw_certs.schedule import (
    DAY,
    LONGEST_WAIT,
    SHORTEST_WAIT,
    Failures,
    Issued,
    Period,
    Then,
    consequence,
    next_attempt,
    renewal,
)
from tests.support.cases import certificates as certificate_cases
from tests.support.cases.domains import Part
from tests.support.paths import REPO

START = 1_800_000_000
lives = st.integers(3_600, 400 * DAY).map(lambda length: Period(START, START + length))
times = st.integers(START, START + 500 * DAY)
windows = st.none() | st.builds(Period, times, times)
ids = st.text(min_size=1, max_size=60)


@pytest.mark.parametrize("part", certificate_cases.PARTS, ids=lambda part: part.__name__)
def test_cases(part: Part) -> None:
    """9.2 to 9.8: every case in tests/data/certificates produces its expected result."""
    outcomes = list(part(REPO / "tests/data/certificates"))
    assert outcomes
    assert [(name, got) for name, want, got in outcomes if got != want] == []


@given(ids, lives, windows)
def test_a_sixth_of_its_life_is_left_at_the_renewal(
    name: str, life: Period, window: Period
) -> None:
    """9.3: any CA renewal window leaves time to fix problems."""
    moment = renewal(Issued(name, life), window)
    assert 6 * (life.end - moment) >= life.end - life.start


@given(ids, lives, windows, times, st.integers(1, 50), st.integers(0, 400 * DAY))
def test_failures_neither_hurry_nor_end_the_attempts(
    name: str, life: Period, window: Period, now: int, count: int, retry_after: int
) -> None:
    """9.3: attempts are between a minute and a week apart."""
    issued = Issued(name, life)
    due = next_attempt(issued, window, Failures(count, now, retry_after), now)
    assert due >= now + min(60, SHORTEST_WAIT)
    assert due <= max(renewal(issued, window), now + LONGEST_WAIT)


@given(st.lists(st.builds(Caa, st.integers(0, 255), st.text(), st.text()), max_size=4))
def test_records_of_any_form_have_a_verdict(records: list[Caa]) -> None:
    """9.2: CAA records are untrusted input."""
    asking = CaaQuestion(("authority.example",), "https://authority.example/acct/17", "http-01")
    look = CaaLook("shop.example.com", asking)
    assert look.take(records) in (None, *CaaVerdict)


def test_aliases_end() -> None:
    """9.2: endless alias chain is inconclusive."""
    look = CaaLook("shop.example.com", CaaQuestion((), "", "http-01"))
    verdict = None
    for _ in range(20):
        verdict = verdict or look.take((), look.name)
    assert verdict is CaaVerdict.UNCLEAR


@pytest.mark.parametrize("retry_after", [0, 60, 10**9])
def test_a_limit_of_the_authority_holds_a_week_at_most(retry_after: int) -> None:
    """9.6: `rateLimited` may specify an arbitrary retry time."""
    found = consequence("order", 429, "rateLimited", retry_after)
    assert found.then is Then.LATER
    assert found.wait == min(retry_after, LONGEST_WAIT)
