"""Replacing an app's rules is atomic for the requests in flight."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.gateways.gateway import Cluster
from tests.support.processes.servers import Nats

VERSIONS = 100
CLIENTS = 4


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster with shared state."""
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            yield cluster
        finally:
            cluster.stop()


def rules(version: int) -> dict[str, Any]:
    """Return rules whose app plugin and route plugin both add the version to each response."""

    def header_plugins(name: str) -> list[Any]:
        return [{"headers": {"response": {"set": {name: str(version)}}}}]

    return {
        "plugins": header_plugins("X-App"),
        "routes": [{"name": "all", "plugins": header_plugins("X-Route")}],
    }


def test_no_response_mixes_two_versions_of_the_rules(cluster: Cluster) -> None:
    gateway = cluster.gateway()
    host = cluster.host()
    path = f"/api/v3/apps/{host.app}"
    assert gateway.internal(f"{path}/rules", "PUT", rules(0))[0] == 201
    stopped = threading.Event()

    def observe_versions() -> set[str]:
        versions = set()
        with gateway.downstream() as client:
            while not stopped.is_set():
                client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
                response = client.read_response()
                assert response.status == 200
                assert response.header("x-app") == response.header("x-route")
                versions.add(response.header("x-app"))
        return versions

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(observe_versions) for _ in range(CLIENTS)]
        try:
            for version in range(1, VERSIONS):
                assert gateway.internal(f"{path}/rules", "PUT", rules(version))[0] == 200
        finally:
            stopped.set()
    for client in clients:
        assert len(client.result()) > 1
