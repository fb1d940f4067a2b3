"""The holder of an order persists every step, even with concurrent writes."""

import asyncio
import contextlib
from typing import cast

import pytest

from smartgw.features.certificates.acme.order_lease import OrderLease
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.interface import Conflict, StateUnavailable


class SlowBucket:
    """Stores immediately but replies later, dropping the replies to the first `lost` writes."""

    def __init__(self, lost: int = 0) -> None:
        self.values: list[CertificateRecord] = []
        self.records: dict[str, KeyValueEntry] = {}
        self.lost = lost
        self.stored = asyncio.Event()
        self.answer = asyncio.Event()

    async def write(self, key: str, value: bytes, expect: int) -> int:
        if expect != len(self.values):
            raise Conflict(len(self.values))
        self.values.append(CertificateRecord.decode(key, value))
        revision = len(self.values)
        self.records[key] = KeyValueEntry(key, value, revision, 0.0)
        if revision <= self.lost:
            raise StateUnavailable("no answer", sent=True)
        self.stored.set()
        await self.answer.wait()
        return revision


STARTED = CertificateRecord(("shop.example",), holder="gw-1")
VALIDATING = CertificateRecord(("shop.example",), holder="gw-1", answers=(("token", "answer"),))
ISSUED = CertificateRecord(("shop.example",), chain="chain")


async def test_heartbeat_does_not_overwrite_a_step() -> None:
    """The challenge response survives a concurrent heartbeat."""
    bucket = SlowBucket()
    order = OrderLease(cast(RecordBucket, bucket), STARTED, 0)
    step = asyncio.create_task(order.write(VALIDATING))
    await bucket.stored.wait()
    heartbeat = asyncio.create_task(order.write())
    await asyncio.sleep(0)
    bucket.answer.set()
    await asyncio.gather(step, heartbeat)
    assert bucket.values == [VALIDATING, VALIDATING]


async def test_certificate_survives_the_last_heartbeat() -> None:
    """The certificate is written after the in-flight write."""
    bucket = SlowBucket()
    order = OrderLease(cast(RecordBucket, bucket), STARTED, 0)
    keepalive = asyncio.create_task(order.keep_alive(0.0))
    await bucket.stored.wait()
    keepalive.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await keepalive
    bucket.answer.set()
    await order.write(ISSUED)
    assert bucket.values == [STARTED, ISSUED]


async def test_a_lost_answer_does_not_end_an_order() -> None:
    """A lost response does not end an order, which would delay the certificate."""
    bucket = SlowBucket(lost=1)
    bucket.answer.set()
    order = OrderLease(cast(RecordBucket, bucket), STARTED, 0)
    await order.write(VALIDATING)
    await order.write(ISSUED)
    assert bucket.values == [VALIDATING, ISSUED]


async def test_an_earlier_orders_record_is_not_taken_for_a_lost_answer() -> None:
    """An attempt that read the record just before our own order arrived must not order again."""
    bucket = SlowBucket()
    bucket.answer.set()
    await OrderLease(cast(RecordBucket, bucket), STARTED, 0).write()
    with pytest.raises(Conflict):
        await OrderLease(cast(RecordBucket, bucket), STARTED, 0).write()
