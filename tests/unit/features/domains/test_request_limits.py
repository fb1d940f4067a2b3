"""A backend that waits for domains and checks them cannot exhaust the gateway or the CA."""

import asyncio

import pytest

from smartgw.control.api.responses import ApiError
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.features.domains import waiters
from smartgw_certs.schedule import DAY, HOUR, NextAction, RetryDecision

START = 1_800_000_000


@pytest.mark.parametrize(
    ("reason", "retry_after", "expected"),
    [("unauthorized", 0, 32), ("rejectedIdentifier", 7 * DAY, 1), ("rateLimited", 0, 4)],
)
def test_orders_in_a_day_of_constant_checks(reason: str, retry_after: int, expected: int) -> None:
    record = CertificateRecord(("shop.example.com",))
    for now in range(START, START + DAY, 10):
        record = record.rechecked(now)
        if record.next_at(now) <= now:
            record = record.failed(reason, RetryDecision(NextAction.RETRY_LATER, retry_after), now)
    assert record.failures == expected


def test_a_check_repeats_the_preflight_instead_of_skipping_it() -> None:
    record = CertificateRecord(("a.example",), preflight_failures=20, preflight_failed_at=START)
    assert record.next_at(START) == START + 4 * HOUR
    assert record.rechecked(START).next_at(START) == START + 5
    assert not record.rechecked(START).skip_preflight


async def test_one_tenant_cannot_take_every_waiting_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiters, "MAX_WAITERS", 4)
    pool = waiters.Waiters()
    for _ in range(2):  # the second round needs the slots of the first
        live = asyncio.Event()
        holders = ("acme", "acme", "acme", "other")
        tasks = [asyncio.create_task(pool.wait(holder, live.is_set, HOUR)) for holder in holders]
        await asyncio.sleep(0)
        live.set()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [isinstance(result, ApiError) for result in results] == [False, False, True, False]
