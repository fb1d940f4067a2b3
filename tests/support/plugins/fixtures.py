"""Shared fixtures. Each test file gets its own cluster and gateway, so files stay independent."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.browsers.browser import Chromium
from tests.support.gateways.gateway import Cluster, Gateway, Host, MakeHost
from tests.support.processes.servers import WAIT_TIMEOUT


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster with NATS and no gateway, shared by the tests in a file."""
    cluster = Cluster()
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Gateway:
    """A gateway with default timeouts, shared by the tests in a file."""
    return cluster.gateway()


@pytest.fixture
def make_host(cluster: Cluster) -> Iterator[MakeHost]:
    """Like `cluster.host(...)`, but the hosts are stopped when the test ends."""
    hosts: list[Host] = []

    def make(*arguments: Any, **options: Any) -> Host:
        host = cluster.host(*arguments, **options)
        hosts.append(host)
        return host

    yield make
    for host in hosts:
        host.stop()


@pytest.fixture
def long_nats_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend in-process store timeouts, so that a slow machine is not treated as a failure."""
    for name in (
        "store.CHANGE_TIMEOUT",
        "watcher.RESPONSE_TIMEOUT",
        "watcher.HEARTBEAT_TIMEOUT",
    ):
        monkeypatch.setattr(f"smartgw.state.{name}", WAIT_TIMEOUT)
    monkeypatch.setattr("smartgw.state.view.MAX_BATCH_DELAY", WAIT_TIMEOUT)


@pytest.fixture(scope="module")
def chromium() -> Iterator[Chromium]:
    """A Chromium browser. The test is skipped if it is not installed."""
    with Chromium() as browser:
        yield browser


@pytest.fixture(autouse=True, scope="session")
def _no_local_gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep commands from finding a demo in the clone, or the gateways of other tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("cwd"))
        patch.setattr("smartgw.base.os.scratch.folders_in_use", lambda users: [])
        yield
