"""When a certificate is due again after a failure, an upload or a renewal request."""

from dataclasses import replace

import pytest

from smartgw.features.certificates.acme.accounts import retry_delay
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw_certs.account import OrderFailed
from smartgw_certs.limits import ACCOUNT_ORDERS
from smartgw_certs.schedule import (
    DAY,
    HOUR,
    MINUTE,
    NextAction,
    RetryDecision,
    repair_check_delay,
    repair_order_delay,
)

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


def fail_validation(record: CertificateRecord, now: int, orders: int = 0) -> CertificateRecord:
    max_delay = repair_order_delay("connection", record.failures, orders)
    decision = RetryDecision(NextAction.RETRY_LATER)
    return record.failed("connection", decision, now, max_delay=max_delay)


def test_a_blocked_name_is_retried_often_but_within_the_limits_of_the_ca() -> None:
    record, times = MISSING, [NOW]
    while times[-1] < NOW + 365 * DAY:
        record = fail_validation(record, times[-1])
        times.append(record.next_at(times[-1]))
    assert {times[n + 1] - times[n] for n in range(5, 490)} == {20 * MINUTE}
    assert all(times[n + 4] - times[n] >= HOUR for n in range(len(times) - 4))
    assert len(times) < 1_152


def test_many_blocked_names_leave_room_in_the_account() -> None:
    records, orders = [MISSING] * 100, list[int]()
    for now in range(NOW, NOW + 3 * DAY, 5 * MINUTE):
        orders = [at for at in orders if at > now - 3 * HOUR]
        for index, record in enumerate(records):
            if record.next_at(now) <= now:
                records[index] = fail_validation(record, now, len(orders))
                orders.append(now)
        # At first, only the admission check limits the orders.
        assert now < NOW + 2 * DAY or len(orders) < ACCOUNT_ORDERS.allowance


def test_only_the_operator_can_retry_a_long_failure_at_once() -> None:
    record, now = MISSING, NOW
    for _ in range(20):
        now = record.next_at(now)
        record = fail_validation(record, now)
    assert record.rechecked(now, by_operator=True).next_at(now) == now
    assert record.rechecked(now + MINUTE).next_at(now) == now + 20 * MINUTE
    again = fail_validation(record, now)
    assert again.rechecked(now, by_operator=True).next_at(now) > now


@pytest.mark.parametrize(("names", "delay"), [(1, 2 * MINUTE), (3_000, 6_000), (10**5, 4 * HOUR)])
def test_checks_are_frequent_unless_many_names_are_waiting(names: int, delay: int) -> None:
    record = replace(MISSING, preflight_failures=1_000)
    record = record.preflight_failed("no_address", NOW, max_delay=repair_check_delay(names))
    assert record.next_at(NOW) == NOW + delay
    retried = record.rechecked(NOW, by_operator=True)
    assert (retried.next_at(NOW), retried.skip_preflight) == (NOW, False)


def test_an_uploaded_certificate_is_due_with_a_sixth_of_its_lifetime_left() -> None:
    assert replace(VALID, uploaded=True).next_at(NOW) == NOW + 75 * DAY


@pytest.mark.parametrize("uploaded", [False, True])
def test_a_requested_renewal_is_due_immediately(uploaded: bool) -> None:
    record = replace(VALID, uploaded=uploaded, issued_at=(NOW,), renewal_requested=True)
    assert record.next_at(NOW) == NOW


def test_a_check_that_keeps_failing_lets_an_order_through_now_and_then() -> None:
    record, orders = MISSING, []
    for now in range(NOW, NOW + 10 * DAY, 5 * MINUTE):
        assert record.next_at(now) == now, "a failed order does not slow down the checks"
        if record.overrides_checks(now, 0):
            orders.append(now - NOW)
            record = record.override_failed("no_address", now, max_delay=2 * MINUTE)
        else:
            record = record.preflight_failed("no_address", now, max_delay=2 * MINUTE)
    assert orders[:4] == [15 * MINUTE, 30 * MINUTE, HOUR, 2 * HOUR]
    assert orders[-1] - orders[-2] == DAY
    last = NOW + orders[-1]
    assert not record.overrides_checks(last + 2 * DAY, 120)
    assert record.overrides_checks(last + 7 * DAY, 10_000)


def test_orders_for_new_names_do_not_delay_a_renewal_whose_check_fails() -> None:
    record = replace(VALID, issued_at=(NOW,)).preflight_failed("no_address", NOW)
    assert record.overrides_checks(NOW + 15 * MINUTE, 300)
    expired = replace(record, not_after=NOW)
    assert not expired.overrides_checks(NOW + 15 * MINUTE, 300)


def test_a_registration_backs_off_and_follows_retry_after() -> None:
    def delay(action: NextAction, failures: int, wait: int = 0) -> float:
        return retry_delay(OrderFailed("", RetryDecision(action, wait)), failures)

    assert [delay(NextAction.PAUSE_ALL, count) for count in (0, 1, 2, 10**4)] == [20, 40, 80, HOUR]
    assert delay(NextAction.PAUSE_ALL, 0, wait=900) == 900
    assert delay(NextAction.RETRY_LATER, 0) == HOUR
    assert delay(NextAction.RETRY_LATER, 0, wait=DAY) == DAY


def test_a_certificate_from_the_future_is_due_unless_it_is_about_to_become_valid() -> None:
    record = replace(VALID, issued_at=(NOW,))
    earlier = NOW - 365 * DAY
    assert record.next_at(earlier) == earlier
    assert record.next_at(NOW - MINUTE) == record.next_at(NOW) > NOW
    assert replace(record, uploaded=True).next_at(earlier) > NOW
    failed = record.failed("unauthorized", RetryDecision(NextAction.RETRY_LATER), earlier)
    assert failed.next_at(earlier) == earlier + MINUTE
