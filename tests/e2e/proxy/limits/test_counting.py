"""A gateway's workers share rate limit counters in Redis."""

from collections.abc import Iterator

import pytest

from tests.support.clients.concurrent_requests import send_concurrently
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import (
    status,
)

GATEWAY_SETTINGS = {
    "processes": {"workers": 2, "shutdown_delay": 0, "drain_timeout": 1.0},
    "rate_limits": {"requests": 100, "unknown_hostname_requests": 100, "api_requests": 600},
    "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
}


@pytest.fixture(scope="module")
def two_worker_gateway() -> Iterator[tuple[Cluster, Gateway]]:
    """A gateway with two workers, and its cluster."""
    cluster = Cluster("pair")
    try:
        yield cluster, cluster.gateway(GATEWAY_SETTINGS)
    finally:
        cluster.stop()


def test_two_workers_share_counters(two_worker_gateway: tuple[Cluster, Gateway]) -> None:
    """The limit applies to all workers together."""
    cluster, gateway = two_worker_gateway
    host = cluster.host()
    results = send_concurrently([gateway], host, "X-Forwarded-For: 192.0.2.1", 24, 5)
    assert results.count(200) == 100
    assert results.count(429) == 20
    redis_status = status(gateway)["redis"]
    assert (redis_status["kind"], redis_status["disconnected_processes"]) == ("standalone", 0)
    wait_until(lambda: status(gateway)["redis"]["checks"] >= 100)
