"""Endpoints that never respond must not delay the events of others."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from smartgw.features.webhooks import sender
from smartgw.features.webhooks.queue import Event
from smartgw.features.webhooks.records import Webhook
from smartgw_hosts.tasks import cancel_and_wait

EVENT = Event(id="msg_1", type="domain.live", time=0, data={})


class SimulatedSender(sender.Sender):
    async def _post(self, webhook: Webhook, event: Event) -> tuple[int, str]:
        if "silent" in webhook.key:
            await asyncio.Event().wait()
        return 204, ""


async def test_silent_endpoints_of_many_tenants_delay_only_each_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context = Mock()
    context.state.get = lambda key, _: SimpleNamespace(key=key, tenant=key)
    monkeypatch.setattr(sender, "load_encryptor", lambda _: None)
    monkeypatch.setattr(sender, "tenant_in", lambda *_: SimpleNamespace(suspended=False))
    send = SimulatedSender(context).send
    silent = [f"silent-{number}" for number in range(200)]
    monkeypatch.setattr(sender, "TIMEOUT_SECONDS", 0.01)
    assert all(await asyncio.gather(*(send(name, EVENT) for name in silent)))

    monkeypatch.setattr(sender, "TIMEOUT_SECONDS", 3_600)
    retries = [asyncio.create_task(send(name, EVENT)) for name in silent]
    try:
        await asyncio.sleep(0)
        assert await asyncio.wait_for(send("healthy", EVENT), 5) is None
    finally:
        await cancel_and_wait(*retries)


@pytest.mark.parametrize(
    ("status", "retry_after", "pause"),
    [
        (500, "", 0),
        (429, "soon", 0),
        (429, "120", 120),
        (503, "Thu, 01 Jan 1970 00:01:00 GMT", 60),
        (503, "9" * 30, 3_600),
        (410, "", 300),
    ],
)
def test_an_endpoint_can_ask_for_a_pause(status: int, retry_after: str, pause: int) -> None:
    assert sender.requested_pause(status, retry_after, now=0) == pause
