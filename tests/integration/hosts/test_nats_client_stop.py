"""A gateway stops on request, whatever state its NATS connection is in."""

import asyncio

import pytest

from smartgw_hosts.nats_client.client import NatsClient
from tests.support.processes.servers import WAIT_TIMEOUT, free_port


@pytest.mark.parametrize("steps", range(16))
async def test_stop_ends_a_dial_at_any_step(steps: int) -> None:
    """A cancellation that coincides with a refused connection is not lost."""
    client = NatsClient([f"nats://127.0.0.1:{free_port()}"], name="test")
    await client.start()
    for _ in range(steps):
        await asyncio.sleep(0)
    await asyncio.wait_for(client.stop(), WAIT_TIMEOUT)
