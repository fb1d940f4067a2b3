"""Black-box tests of a gateway with multiple worker processes."""

import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.clients.client_swarm import ClientSwarm
from tests.support.gateways.config_changes import apply
from tests.support.gateways.gateway import Cluster, Config, Gateway, wait_until
from tests.support.gateways.generations import (
    children,
    clean_up_gateways,
    drain,
    metric,
    signal_and_wait,
    status,
    wait_for_exit,
    workers,
)
from tests.support.hosts.tunnel_hosts import StartAnyHost, revoke
from tests.support.processes.servers import alive

TWO_WORKERS: Config = {"processes": {"workers": 2, "shutdown_delay": 0, "drain_timeout": 2.0}}


@pytest.fixture(scope="module")
def workers_cluster() -> Iterator[Cluster]:
    """A separate cluster with one gateway that has two workers."""
    cluster = Cluster()
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def two_worker_gateway(workers_cluster: Cluster) -> Gateway:
    return workers_cluster.gateway({**TWO_WORKERS, "hostnames": ["api.smart-app.test"]})


def serving_pids(gateway: Gateway) -> list[int]:
    """Return the process ids of the workers that are serving."""
    return [worker["pid"] for worker in workers(gateway) if worker["serving"]]


@pytest.mark.smoke
def test_two_workers_serve(workers_cluster: Cluster, two_worker_gateway: Gateway) -> None:
    """All workers accept from the same sockets, and status and metrics cover all of them."""
    host = workers_cluster.host()
    pids = serving_pids(two_worker_gateway)
    assert len(set(pids)) == 2
    before = metric(two_worker_gateway, 'smartgw_requests_total{status_class="2xx"}')
    clients = [two_worker_gateway.downstream() for _ in range(40)]
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    for client in clients:
        client.send(request)
    assert all(client.read_response().status == 200 for client in clients)
    assert metric(two_worker_gateway, 'smartgw_requests_total{status_class="2xx"}') == before + 40
    assert metric(two_worker_gateway, "smartgw_connections") == 40
    assert sum(worker["connections"] for worker in workers(two_worker_gateway)) == 40
    assert status(two_worker_gateway)["traffic"]["connections"] == 40
    for client in clients:
        client.close()
    wait_until(lambda: metric(two_worker_gateway, "smartgw_connections") == 0)


def test_workers_import_nothing_from_working_directory(
    workers_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Workers import nothing from the working directory, which may hold other code."""
    (tmp_path / "smartgw.py").write_text("raise SystemExit(1)")
    gateway = Gateway(workers_cluster, TWO_WORKERS)
    monkeypatch.chdir(tmp_path)
    with gateway:
        assert len(serving_pids(gateway)) == 2


def test_full_worker_leaves_new_connections_to_the_other(workers_cluster: Cluster) -> None:
    """The connection limit is per worker, and a nearly full worker lets others accept."""
    # A nearly full worker still accepts a connection after each pause. Its reserve must be large
    # enough to last while the other worker waits for a CPU.
    per_worker = 320
    below_reserves = 2 * (per_worker - per_worker // 8)
    gateway = workers_cluster.gateway({**TWO_WORKERS, "limits": {"connections": per_worker}})
    host = workers_cluster.host()
    # A change is acknowledged only once every worker has caught up, and therefore knows the host.
    apply(gateway, apps={host.app: {}})
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    sources = [f"127.0.{1 + number // 250}.{1 + number % 250}" for number in range(750)]
    crowd = ClientSwarm(gateway.port)
    try:
        crowd.add(below_reserves, sources, request)
        wait_until(lambda: crowd.answered() == below_reserves)
        assert crowd.answers == {"200": below_reserves}

        total = 2 * per_worker + 10
        crowd.add(total - below_reserves, sources[below_reserves:], request)
        wait_until(lambda: crowd.answered() == total, timeout=30)
        assert crowd.answers["503"] >= 10
        assert all(worker["connections"] <= per_worker for worker in workers(gateway))
    finally:
        crowd.close()


def test_a_killed_worker_is_replaced(workers_cluster: Cluster, two_worker_gateway: Gateway) -> None:
    """A dead worker is replaced, only its streams are lost, and metric totals
    never decrease.
    """
    host = workers_cluster.host()
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    clients = [two_worker_gateway.downstream() for _ in range(40)]
    for client in clients:
        client.send(request)
        assert client.read_response().status == 200
    connections_by_pid = {
        worker["pid"]: worker["connections"] for worker in workers(two_worker_gateway)
    }
    before = metric(two_worker_gateway, 'smartgw_requests_total{status_class="2xx"}')
    victim = min(connections_by_pid, key=lambda pid: connections_by_pid[pid])
    os.kill(victim, signal.SIGKILL)
    wait_until(
        lambda: (
            len(serving_pids(two_worker_gateway)) == 2
            and victim not in serving_pids(two_worker_gateway)
        )
    )
    surviving = [client for client in clients if not client.readable(0.0)]
    assert len(surviving) == 40 - connections_by_pid[victim]
    for client in surviving:
        client.send(request)
        assert client.read_response().status == 200
    assert metric(two_worker_gateway, 'smartgw_requests_total{status_class="2xx"}') == before + len(
        surviving
    )
    assert sum(worker["restarts"] for worker in workers(two_worker_gateway)) >= 1
    assert two_worker_gateway.request(host.hostname).status == 200
    for client in clients:
        client.close()


def test_a_worker_that_dies_while_it_starts_is_replaced(workers_cluster: Cluster) -> None:
    """The gateway still starts if a worker dies before it begins serving."""
    gateway = Gateway(workers_cluster, TWO_WORKERS)
    try:
        gateway.spawn()
        wait_until(lambda: gateway.worker_pids())
        os.kill(gateway.worker_pids()[0], signal.SIGKILL)
        wait_until(gateway.ready)
        assert len(serving_pids(gateway)) == 2
        assert "was killed by signal 9; restarting" in gateway.log()
    finally:
        gateway.stop()


def test_reload_during_startup_is_deferred(workers_cluster: Cluster) -> None:
    """A SIGHUP during startup is handled once the gateway has started."""
    gateway = Gateway(workers_cluster, TWO_WORKERS)
    try:
        gateway.spawn()
        wait_until(lambda: gateway.worker_pids())
        gateway.signal(signal.SIGHUP)
        wait_until(lambda: "configuration reloaded" in gateway.log())
        wait_until(gateway.ready)
    finally:
        gateway.stop()


def test_no_worker_starts_during_drain(workers_cluster: Cluster) -> None:
    """A crash-looping worker is restarted with backoff, but not during a drain."""
    gateway = workers_cluster.gateway(TWO_WORKERS)
    try:
        survivor = max(serving_pids(gateway))
        while "restarting it in 2.00 s" not in gateway.log():
            for pid in gateway.worker_pids():
                if pid != survivor:
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.02)
        assert drain(gateway)[0] == 0
        for pid in gateway.worker_pids():
            if pid != survivor:
                os.kill(pid, signal.SIGKILL)  # the command was slow enough for a worker to start
        time.sleep(2.5)
        assert gateway.worker_pids() == [survivor]
        assert drain(gateway, undo=True)[0] == 0
        wait_until(lambda: len(serving_pids(gateway)) == 2)
    finally:
        gateway.stop()


def test_only_the_control_process_has_a_lower_priority(workers_cluster: Cluster) -> None:
    """A single worker needs no Redis, and clients wait in the listener while it is replaced."""
    with Gateway(workers_cluster) as gateway:
        normal = os.getpriority(os.PRIO_PROCESS, first := gateway.worker_pid)
        wait_until(lambda: os.getpriority(os.PRIO_PROCESS, gateway.pid) > normal)
        os.kill(first, signal.SIGKILL)
        wait_for_exit([first])
        assert gateway.request("unknown.example").status == 404
        assert os.getpriority(os.PRIO_PROCESS, gateway.worker_pid) == normal


def test_visitors_do_not_wait_for_the_control_process(workers_cluster: Cluster) -> None:
    with Gateway(workers_cluster) as gateway:
        os.kill(gateway.pid, signal.SIGSTOP)
        assert gateway.request("unknown.example").status == 404


def test_a_stuck_worker_is_replaced(workers_cluster: Cluster, two_worker_gateway: Gateway) -> None:
    """A hung worker blocks no clients, and is killed and replaced."""
    victim = serving_pids(two_worker_gateway)[0]
    os.kill(victim, signal.SIGSTOP)
    assert status(two_worker_gateway)["gateway"]["phase"] == "serving"
    assert alive(victim), "whoever waits for it waits until it is ended"
    wait_until(
        lambda: (
            victim not in serving_pids(two_worker_gateway)
            and len(serving_pids(two_worker_gateway)) == 2
        )
    )
    assert not alive(victim)
    # The gateway reports that the worker was stopped, to help with diagnosis.
    assert re.search(
        rf"worker \d \(pid {victim}, state T in \w+\) is not responding", two_worker_gateway.log()
    )


def test_a_change_reaches_every_worker(
    workers_cluster: Cluster, two_worker_gateway: Gateway
) -> None:
    """Removing an enrollment stops routing and closes connections in every worker."""
    host = workers_cluster.host()
    clients = [two_worker_gateway.downstream() for _ in range(20)]
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    for client in clients:
        client.send(request)
        assert client.read_response().status == 200
    workers_cluster.unenroll(host.host_id)
    for client in clients:
        last_status = 200
        while last_status in (200, 502):  # 502: in flight when the host's connection closed
            client.send(request)
            last_status = client.read_response().status
        assert last_status in (503, 404)
        client.close()
    workers_cluster.enroll(host.host_id)
    workers_cluster.wait_healthy(host)
    answers = [two_worker_gateway.request(host.hostname).status for _ in range(20)]
    assert answers == [200] * 20


def test_a_request_that_waited_does_not_reach_a_revoked_host(
    workers_cluster: Cluster, two_worker_gateway: Gateway, start_any_host: StartAnyHost
) -> None:
    """The host is chosen after the filters, from the hosts that are still enrolled."""
    host = start_any_host(two_worker_gateway)

    def revoke_and_approve(connection: Any) -> None:
        revoke(two_worker_gateway, host)
        wait_until(lambda: two_worker_gateway.state(host.host_id) != "healthy")
        # A write returns only when every worker has applied all earlier changes.
        two_worker_gateway.internal(f"/api/v3/apps/{workers_cluster.new_app()}", "PUT", {})
        serve(connection)

    with closing(Upstream(revoke_and_approve)) as login:
        guard = {"url": f"http://127.0.0.1:{login.port}/"}
        path = f"/api/v3/apps/{host.app}/rules"
        code, body = two_worker_gateway.internal(
            path, "PUT", {"plugins": [{"forward_auth": guard}]}
        )
        assert code < 300, body
        response = two_worker_gateway.request(host.hostname)
    assert (response.status, host.upstream.requests) == (503, [])
    assert b"no_upstream" in response.body


def test_a_host_that_refuses_is_challenged(
    workers_cluster: Cluster, two_worker_gateway: Gateway
) -> None:
    """When a worker reports a refused connection, that host is challenged immediately."""
    host = workers_cluster.host()
    assert two_worker_gateway.request(host.hostname).status == 200
    host.upstream.refuse()
    wait_until(lambda: two_worker_gateway.request(host.hostname).status in (502, 503))
    wait_until(lambda: two_worker_gateway.state(host.host_id) == "unhealthy")
    host.upstream.listen()


def test_workers_exit_with_control_process(workers_cluster: Cluster) -> None:
    """Workers exit with their control process, whether it shuts down or gets SIGKILL."""
    first, second = Gateway(workers_cluster, TWO_WORKERS), Gateway(workers_cluster, TWO_WORKERS)
    try:
        for gateway in (first, second):
            gateway.start()
        pids = [serving_pids(first), serving_pids(second)]
        assert set(pids[0]) <= children(first.pid)
        assert signal_and_wait(first) == 0
        wait_for_exit(pids[0])
        second.kill()
        wait_for_exit(pids[1])
    finally:
        clean_up_gateways(first, second)


def test_gateway_hostnames_are_served(two_worker_gateway: Gateway) -> None:
    """The control process serves the gateway's own hostnames, whichever worker accepts."""
    answers = [two_worker_gateway.request("api.smart-app.test", "/healthz") for _ in range(8)]
    assert [answer.status for answer in answers] == [200] * 8
