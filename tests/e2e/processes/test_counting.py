"""A gateway's workers share rate limit counters in memory, and in a Redis server that the gateway
starts itself (contract 6.6).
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
from tests.support.generations import (
    Successor,
    children,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    metric,
    status,
)
from tests.support.rate_limits import rate_limit_values
from tests.support.reported_errors import problem_lines
from tests.support.servers import alive

GATEWAY_SETTINGS = {
    "processes": {"workers": 2, "shutdown_delay": 0, "drain_timeout": 1.0},
    "rate_limits": {"requests": 100, "unknown_hostname_requests": 100, "api_requests": 600},
    "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
}


@pytest.fixture(scope="module")
def two_worker_gateway() -> Iterator[tuple[Cluster, Gateway]]:
    """A gateway with two workers, and its cluster."""
    cluster = Cluster("pair", enrolled=20)
    try:
        yield cluster, cluster.gateway(GATEWAY_SETTINGS)
    finally:
        cluster.stop()


def redis_pid(gateway: Gateway) -> int:
    """Return the process id of the gateway's managed Redis server."""
    pid = status(gateway)["redis"]["pid"]
    assert pid in children(gateway.pid)
    return int(pid)


def test_two_workers_share_counters(two_worker_gateway: tuple[Cluster, Gateway]) -> None:
    """6.6: a gateway with several workers starts Redis itself, so the limit applies to all
    of them.
    """
    cluster, gateway = two_worker_gateway
    host = cluster.host()
    results = send_concurrently([gateway], host, "X-Forwarded-For: 192.0.2.1", 24, 5)
    assert results.count(200) == 100
    assert results.count(429) == 20
    redis_status = status(gateway)["redis"]
    assert (redis_status["kind"], redis_status["disconnected_processes"]) == ("embedded", 0)
    assert redis_status["checks"] == 0, "apps are counted in shared memory"


@pytest.mark.slow
def test_counts_survive_killed_workers_and_an_upgrade(
    two_worker_gateway: tuple[Cluster, Gateway],
) -> None:
    """6.6: new workers and the next generation continue with the same shared memory."""
    cluster, _ = two_worker_gateway
    rate_limits = {"unknown_hostname_requests": 100, "window": 3600}
    before = gateway_with_handover(cluster, {**GATEWAY_SETTINGS, "rate_limits": rate_limits})
    after = Successor(before)

    def remaining(gateway: Gateway) -> int:
        return rate_limit_values(gateway.request("nobody.example"))[1]

    try:
        assert [remaining(before) for _ in range(3)] == [99, 98, 97]
        wait_until(lambda: metric(before, "smartgw_rate_limit_callers") == 1)
        pids = [worker["pid"] for worker in status(before)["workers"]]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not any(map(alive, pids)))
        assert remaining(before) == 96
        after.start()
        assert exit_code(before) == 0
        assert remaining(after) == 95
    finally:
        clean_up_gateways(after, before)


def test_managed_redis_is_restarted_after_crash(
    two_worker_gateway: tuple[Cluster, Gateway],
) -> None:
    """6.6: until Redis is back, each worker counts locally, and the gateway reports this."""
    cluster, gateway = two_worker_gateway
    host = cluster.host()
    before = redis_pid(gateway)
    os.kill(before, signal.SIGKILL)
    wait_until(lambda: status(gateway)["redis"]["pid"] not in (None, before))
    wait_until(lambda: metric(gateway, "smartgw_redis_up") == 1)
    answer = gateway.request(host.hostname, "/", "GET", "X-Forwarded-For: 192.0.2.2")
    assert rate_limit_values(answer)[:2] == (100, 99)
    assert metric(gateway, 'smartgw_redis_errors_total{reason="closed"}') >= 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_managed_redis_exits_with_the_gateway(
    two_worker_gateway: tuple[Cluster, Gateway], number: signal.Signals
) -> None:
    """6.6: no Redis process is left behind, even if the gateway is killed with SIGKILL."""
    cluster, _ = two_worker_gateway
    gateway = cluster.gateway(GATEWAY_SETTINGS)
    redis_status = redis_pid(gateway)
    gateway.signal(number)
    wait_until(lambda: not alive(redis_status))
    gateway.stop()


def test_workers_count_locally_without_redis_binary(
    two_worker_gateway: tuple[Cluster, Gateway], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """6.6: if Redis cannot be started, the gateway still serves and reports what is missing."""
    cluster, _ = two_worker_gateway
    monkeypatch.setenv("SMARTGW_VALKEY_SERVER", str(tmp_path / "none"))
    gateway = cluster.gateway(GATEWAY_SETTINGS)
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


async def test_configured_redis_is_used_instead_of_managed_redis() -> None:
    """6.6: no Redis server is started if one is configured or there is only one process."""
    configured = settings(processes={"workers": 3}, redis={"servers": ["valkey://127.0.0.1:1"]})
    for config, kind in ((configured, "standalone"), (settings(), "memory")):
        counter_store = CounterStore(config)
        await counter_store.start()
        assert counter_store.worker_settings(config) is config
        assert counter_store.status(Counters())["kind"] == kind
        await counter_store.stop()
    counter_store = CounterStore(configured)
    counters = Counters()
    counters.redis_disconnected = 2
    (line,) = problem_lines(counter_store.findings(counters))
    assert "127.0.0.1:1 is not responding. 2 of 4 processes are using local counters" in line
