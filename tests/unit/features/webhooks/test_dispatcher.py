"""A leader that is interrupted while it loads a long queue."""

import asyncio
import time
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock, PropertyMock

import pytest

from smartgw.features.webhooks import service
from smartgw.features.webhooks.queue import Entry, WebhookDelivery
from smartgw.features.webhooks.service import Dispatcher
from smartgw.state.interface import StateUnavailable
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.in_process.local_plane import until


class Gateway:
    """A dispatcher with one webhook, whose queue does not load until `may_finish` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.may_finish = asyncio.Event()
        self.is_loading = False
        self.loads = 0
        self.lease = Mock(held=True, claim=AsyncMock(return_value=True))
        self.is_watching = PropertyMock(return_value=True)
        webhook = Mock(id="one", key="one")
        store = Mock(sync=AsyncMock())
        type(store).live = self.is_watching
        store.state.records = {webhook.key: webhook}
        store.state.get.return_value = webhook
        store.state.listed_records.return_value = [webhook]
        queue = AsyncMock(entries=self._entries, summary=AsyncMock(return_value=WebhookDelivery()))
        bucket = AsyncMock(keys=AsyncMock(return_value=[]))
        monkeypatch.setattr(service, "_TICK_SECONDS", 0.001)
        monkeypatch.setattr(service, "LeaderLease", Mock(return_value=self.lease))
        monkeypatch.setattr(service, "Queue", Mock(return_value=queue))
        monkeypatch.setattr(service, "queue_bucket", Mock(return_value=bucket))
        monkeypatch.setattr(service, "Sender", Mock())
        self.context = Mock(nats=Mock(buckets=[]))
        self.dispatcher = Dispatcher(self.context, store, sources=())

    async def _entries(self) -> list[Entry]:
        self.loads += 1
        self.is_loading = True
        try:
            await self.may_finish.wait()
        finally:
            self.is_loading = False
        return []

    def problems_in_a_minute(self) -> list[object]:
        return list(self.dispatcher.findings(time.time() + 60))

    async def fail_one_renewal(self) -> None:
        def fail() -> None:
            self.lease.claim.side_effect = None
            raise StateUnavailable("no response")

        self.lease.claim.side_effect = fail
        await until(lambda: self.loads == 2)


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Gateway]:
    gateway = Gateway(monkeypatch)
    task = asyncio.create_task(gateway.dispatcher.run())
    await until(lambda: gateway.loads)
    yield gateway
    await cancel_and_wait(task)


async def test_the_leader_outlasts_an_interrupted_watch_until_its_lease_ends(
    gateway: Gateway,
) -> None:
    gateway.is_watching.return_value = False
    gateway.is_watching.reset_mock()
    gateway.lease.claim.reset_mock()
    await until(lambda: gateway.is_watching.call_count >= 3)
    assert gateway.is_loading
    gateway.lease.claim.assert_not_called()
    gateway.lease.held = False
    await until(lambda: not gateway.is_loading)


async def test_the_leader_stops_for_a_handover(gateway: Gateway) -> None:
    gateway.context.heartbeat.reporting = False
    await until(lambda: not gateway.is_loading)


async def test_starting_over_is_a_problem_until_the_queue_is_loaded(gateway: Gateway) -> None:
    assert not gateway.problems_in_a_minute()
    await gateway.fail_one_renewal()
    assert gateway.problems_in_a_minute()
    gateway.may_finish.set()
    await until(lambda: not gateway.problems_in_a_minute())


async def test_a_replaced_leader_reports_no_problem(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    await gateway.fail_one_renewal()
    monkeypatch.setattr(service, "LEASE_TTL_SECONDS", 0)
    gateway.lease.held = gateway.lease.claim.return_value = False
    await until(lambda: not gateway.problems_in_a_minute())
