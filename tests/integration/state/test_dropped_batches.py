"""NATS drops the batches of changes while it still accepts single writes."""

from smartgw.state.jetstream import JetStreamError
from smartgw.state.problems import CHANGES_BLOCKED
from smartgw.state.writer import BucketWriter
from tests.support.in_process.gateway import in_process_gateway


async def test_dropped_batches_are_reported_although_other_writes_succeed(monkeypatch):
    async def drop(*_, **__):
        raise JetStreamError(10_176, "atomic publish batch is incomplete")

    async with in_process_gateway({}) as gateway:
        store = gateway.core.store
        for number in range(3):
            assert [*store.findings()] == []
            with monkeypatch.context() as patch:
                patch.setattr(BucketWriter, "send_batch", drop)
                change = {"apps": {"a": {}, "b": {}}}
                assert (await gateway.call("POST changes", change)).status == 503
            await gateway.ok(f"PUT apps/single{number}", {})
            await store.check_writes()
        assert [finding.type for finding in store.findings()] == [CHANGES_BLOCKED]
