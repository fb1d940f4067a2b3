"""Shared fixtures for the tests of the shared state."""

from collections.abc import AsyncIterator

import pytest

from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import StoreGroup


@pytest.fixture(autouse=True)
def long_write_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give writes the same generous timeout as other waits, because the machine may be busy."""
    monkeypatch.setattr("smartgw.state.store.CHANGE_TIMEOUT", WAIT_TIMEOUT)


@pytest.fixture
async def gateways() -> AsyncIterator[StoreGroup]:
    async with Nats(jetstream=True) as server:
        gateways = StoreGroup(server)
        try:
            yield gateways
        finally:
            await gateways.stop()
