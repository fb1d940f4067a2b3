"""Fixtures for the end-to-end tests of the shared state."""

import pytest

from tests.support.processes.servers import WAIT_TIMEOUT


@pytest.fixture(autouse=True)
def long_write_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the timeout of writes made by the test process, which may run on a busy machine."""
    monkeypatch.setattr("smartgw.state.store.CHANGE_TIMEOUT", WAIT_TIMEOUT)
