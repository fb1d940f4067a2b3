"""When a certificate is due again after a failure, an upload or a renewal request."""

from dataclasses import replace

import pytest

from smartgw.features.certificates.data.records import CertificateRecord
from smartgw_certs.schedule import DAY, HOUR, MINUTE, NextAction, RetryDecision

NOW = 1_800_000_000
MISSING = CertificateRecord(("shop.example.com",))
VALID = replace(MISSING, chain="chain", id="id", not_before=NOW, not_after=NOW + 90 * DAY)


def test_failed_checks_back_off_from_five_seconds_to_four_hours() -> None:
    record = MISSING
    delays = []
    for _ in range(30):
        record = record.preflight_failed("no address", NOW)
        delays.append(record.next_at(NOW) - NOW)
    assert delays[:4] == [5, 10, 20, 40]
    assert delays[-1] == max(delays) == 4 * HOUR


def test_failed_orders_back_off_from_one_minute_to_a_day() -> None:
    record = MISSING
    delays = []
    for _ in range(5):
        record = record.failed("unauthorized", RetryDecision(NextAction.RETRY_LATER), NOW)
        delays.append(record.next_at(NOW) - NOW)
    assert delays == [MINUTE, 10 * MINUTE, 100 * MINUTE, DAY, DAY]


def test_an_uploaded_certificate_is_due_with_a_sixth_of_its_lifetime_left() -> None:
    assert replace(VALID, uploaded=True).next_at(NOW) == NOW + 75 * DAY


@pytest.mark.parametrize("uploaded", [False, True])
def test_a_requested_renewal_is_due_immediately(uploaded: bool) -> None:
    record = replace(VALID, uploaded=uploaded, issued_at=(NOW,), renewal_requested=True)
    assert record.next_at(NOW) == NOW


@pytest.mark.parametrize(("day", "exempt"), [(59, False), (60, True), (62, True), (63, False)])
def test_only_a_renewal_inside_the_window_is_exempt_from_rate_limits(
    day: int, exempt: bool
) -> None:
    record = replace(VALID, window=(NOW + 60 * DAY, NOW + 62 * DAY))
    assert record.renews(NOW + day * DAY) is exempt


def test_a_certificate_from_the_future_is_due_unless_it_is_about_to_become_valid() -> None:
    record = replace(VALID, issued_at=(NOW,))
    earlier = NOW - 365 * DAY
    assert record.next_at(earlier) == earlier
    assert record.next_at(NOW - MINUTE) == record.next_at(NOW) > NOW
    assert replace(record, uploaded=True).next_at(earlier) > NOW
    failed = record.failed("unauthorized", RetryDecision(NextAction.RETRY_LATER), earlier)
    assert failed.next_at(earlier) == earlier + MINUTE
