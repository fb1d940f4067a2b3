"""Shared fixtures for the tests of the shared state."""

from collections.abc import AsyncIterator

import pytest

from tests.support.servers import PATIENCE, Nats
from tests.support.state_stores import Gateways


@pytest.fixture(autouse=True)
def patient_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give writes the same generous timeout as other waits, because the machine may be busy."""
    monkeypatch.setattr("smartgw.state.store.CHANGE_TIMEOUT", PATIENCE)


@pytest.fixture
async def gateways() -> AsyncIterator[Gateways]:
    async with Nats(jetstream=True) as server:
        gateways = Gateways(server)
        try:
            yield gateways
        finally:
            await gateways.stop()
