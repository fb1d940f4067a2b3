"""A gateway's workers share rate limit counters in a Redis server that the gateway starts itself
(contract 6.6).
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.counters import Counters
from smartgw.control.workers.embedded_valkey import CounterStore
from tests.support.concurrent_requests import send_concurrently
from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.generations import children, metric, status
from tests.support.rate_limits import rate_limit_values
from tests.support.reported_errors import told as faults_told
from tests.support.servers import alive

CHANGES = {
    "processes": {"workers": 2, "shutdown_delay": 0, "drain_timeout": 1.0},
    "rate_limits": {"requests": 100, "unknown_hostname_requests": 100, "api_requests": 600},
    "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
}


@pytest.fixture(scope="module")
def pair() -> Iterator[tuple[Cluster, Gateway]]:
    """A gateway with two workers, and its cluster."""
    cluster = Cluster("pair", enrolled=20)
    try:
        yield cluster, cluster.gateway(CHANGES)
    finally:
        cluster.stop()


def store_of(gateway: Gateway) -> int:
    """Return the process id of the gateway's managed Redis server."""
    pid = status(gateway)["redis"]["pid"]
    assert pid in children(gateway.pid)
    return int(pid)


def test_two_workers_count_together(pair: tuple[Cluster, Gateway]) -> None:
    """6.6: a gateway with several workers starts Redis itself, so the limit applies to all
    of them.
    """
    cluster, gateway = pair
    host = cluster.host()
    found = send_concurrently([gateway], host, "X-Forwarded-For: 192.0.2.1", 24, 5)
    assert found.count(200) == 100
    assert found.count(429) == 20
    store = status(gateway)["redis"]
    assert (store["kind"], store["disconnected_processes"]) == ("embedded", 0)
    assert store["checks"] >= 100


def test_a_store_that_dies_is_started_again(pair: tuple[Cluster, Gateway]) -> None:
    """6.6: until Redis is back, each worker counts locally, and the gateway reports this."""
    cluster, gateway = pair
    host = cluster.host()
    before = store_of(gateway)
    os.kill(before, signal.SIGKILL)
    wait_until(lambda: status(gateway)["redis"]["pid"] not in (None, before))
    wait_until(lambda: metric(gateway, "smartgw_redis_up") == 1)
    answer = gateway.request(host.hostname, "/", "GET", "X-Forwarded-For: 192.0.2.2")
    assert rate_limit_values(answer)[:2] == (100, 99)
    assert metric(gateway, 'smartgw_redis_errors_total{reason="closed"}') >= 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_the_store_ends_with_the_gateway(
    pair: tuple[Cluster, Gateway], number: signal.Signals
) -> None:
    """6.6: no Redis process is left behind, even if the gateway is killed with SIGKILL."""
    cluster, _ = pair
    gateway = cluster.gateway(CHANGES)
    store = store_of(gateway)
    gateway.signal(number)
    wait_until(lambda: not alive(store))
    gateway.stop()


def test_without_the_program_each_counts_alone(
    pair: tuple[Cluster, Gateway], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """6.6: if Redis cannot be started, the gateway still serves and reports what is missing."""
    cluster, _ = pair
    monkeypatch.setenv("SMARTGW_VALKEY_SERVER", str(tmp_path / "none"))
    gateway = cluster.gateway(CHANGES)
    try:
        lines = json.loads(gateway.internal("/readyz")[1])["degraded"]
        assert any("redis_down: " in line for line in lines)
        assert status(gateway)["redis"]["kind"] == "memory"
        answer = gateway.request(cluster.host().hostname)
        assert rate_limit_values(answer)[:2] == (100, 99)
    finally:
        gateway.stop()


def settings(**changes: object) -> Settings:
    return Settings.model_validate(
        {
            "cluster": "c1",
            "base_domains": ["a.test"],
            "host_networks": ["127.0.0.0/8"],
            "enrollment": {"mode": "first-use"},
            **changes,
        }
    )


async def test_a_store_that_is_named_is_the_one() -> None:
    """6.6: no Redis server is started if one is configured or there is only one process."""
    named = settings(processes={"workers": 3}, redis={"servers": ["valkey://127.0.0.1:1"]})
    for each, kind in ((named, "standalone"), (settings(), "memory")):
        counting = CounterStore(each)
        await counting.start()
        assert counting.worker_settings(each) is each
        assert counting.status(Counters())["kind"] == kind
        await counting.stop()
    counting = CounterStore(named)
    counters = Counters()
    counters.redis_disconnected = 2
    (line,) = faults_told(counting.findings(counters))
    assert "127.0.0.1:1 is not responding. 2 of 4 processes are using local counters" in line
