"""Property tests of renewals, retries and CAA lookups."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_certs.caa import Caa, CaaIssuer, CaaLookup, CaaVerdict
from smartgw_certs.schedule import (
    DAY,
    MAX_RETRY_DELAY,
    MIN_RETRY_DELAY,
    Failures,
    IssuedCertificate,
    NextAction,
    Period,
    decide_retry,
    next_attempt,
    renewal_time,
)

START = 1_800_000_000
lifetimes = st.integers(3_600, 400 * DAY).map(lambda length: Period(START, START + length))
times = st.integers(START, START + 500 * DAY)
windows = st.none() | st.builds(Period, times, times)
ids = st.text(min_size=1, max_size=60)


@given(ids, lifetimes, windows)
def test_renewal_leaves_a_sixth_of_the_lifetime(
    name: str, lifetime: Period, window: Period
) -> None:
    """Any CA renewal window leaves time to fix problems."""
    moment = renewal_time(IssuedCertificate(name, lifetime), window)
    assert 6 * (lifetime.end - moment) >= lifetime.end - lifetime.start


@given(ids, lifetimes, windows, times, st.integers(1, 50), st.integers(0, 400 * DAY))
def test_retry_delay_is_bounded(
    name: str, lifetime: Period, window: Period, now: int, count: int, retry_after: int
) -> None:
    """Attempts are between a minute and a week apart."""
    issued = IssuedCertificate(name, lifetime)
    due = next_attempt(issued, window, Failures(count, now, retry_after), now)
    assert due >= now + min(60, MIN_RETRY_DELAY)
    assert due <= max(renewal_time(issued, window), now + MAX_RETRY_DELAY)


@given(st.lists(st.builds(Caa, st.integers(0, 255), st.text(), st.text()), max_size=4))
def test_arbitrary_caa_records_produce_a_verdict(records: list[Caa]) -> None:
    """CAA records are untrusted input."""
    query = CaaIssuer(("authority.example",), "https://authority.example/acct/17", "http-01")
    lookup = CaaLookup("shop.example.com", query)
    assert lookup.feed(records) in (None, *CaaVerdict)


def test_endless_alias_chain_is_inconclusive() -> None:
    """Endless alias chain is inconclusive."""
    lookup = CaaLookup("shop.example.com", CaaIssuer((), "", "http-01"))
    verdict = None
    for _ in range(20):
        verdict = verdict or lookup.feed((), lookup.name)
    assert verdict is CaaVerdict.UNCLEAR


@pytest.mark.parametrize("retry_after", [0, 60, 10**9])
def test_ca_rate_limit_lasts_at_most_a_week(retry_after: int) -> None:
    """`rateLimited` may specify an arbitrary retry time."""
    found = decide_retry("order", 429, "rateLimited", retry_after)
    assert found.action is NextAction.RETRY_LATER
    assert found.wait == min(retry_after, MAX_RETRY_DELAY)
