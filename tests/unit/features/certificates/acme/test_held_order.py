"""9.3: the holder of an order persists every step, even with concurrent writes."""

import asyncio
import contextlib
from typing import cast

from smartgw.features.certificates.acme.order_lease import HeldOrder
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.state.desired import KeyValueEntry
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


BEGAN = CertificateRecord(("shop.example",), holder="gw-1")
PROVING = CertificateRecord(("shop.example",), holder="gw-1", answers=(("token", "answer"),))
ISSUED = CertificateRecord(("shop.example",), chain="chain")


async def test_a_step_is_not_written_over() -> None:
    """9.3: the challenge response survives a concurrent heartbeat."""
    bucket = SlowBucket()
    order = HeldOrder(cast(RecordBucket, bucket), BEGAN, 0)
    step = asyncio.create_task(order.write(PROVING))
    await bucket.stored.wait()
    again = asyncio.create_task(order.write())
    await asyncio.sleep(0)
    bucket.answer.set()
    await asyncio.gather(step, again)
    assert bucket.values == [PROVING, PROVING]


async def test_a_certificate_is_not_lost_to_the_last_sign_of_life() -> None:
    """9.3: the certificate is written after the in-flight write."""
    bucket = SlowBucket()
    order = HeldOrder(cast(RecordBucket, bucket), BEGAN, 0)
    keeping = asyncio.create_task(order.keep(0.0))
    await bucket.stored.wait()
    keeping.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await keeping
    bucket.answer.set()
    await order.write(ISSUED)
    assert bucket.values == [BEGAN, ISSUED]


async def test_a_lost_answer_does_not_end_an_order() -> None:
    """9.3: abandoning the order would delay the certificate by a minute."""
    bucket = SlowBucket(lost=1)
    bucket.answer.set()
    order = HeldOrder(cast(RecordBucket, bucket), BEGAN, 0)
    await order.write(PROVING)
    await order.write(ISSUED)
    assert bucket.values == [PROVING, ISSUED]
