"""Black-box tests of a gateway with multiple worker processes."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.drills.clients import Many, addresses
from tests.support.gateway import Cluster, Config, Gateway, wait_until
from tests.support.generations import (
    children,
    clean_up_gateways,
    drain,
    metric,
    signal_and_wait,
    status,
    wait_for_exit,
    workers,
)
from tests.support.servers import alive, command

TWO: Config = {"processes": {"workers": 2, "shutdown_delay": 0, "drain_timeout": 2.0}}


@pytest.fixture(scope="module")
def several() -> Iterator[Cluster]:
    """A separate cluster with one gateway that has two workers."""
    cluster = Cluster(enrolled=20)
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def pair(several: Cluster) -> Gateway:
    return several.gateway({**TWO, "hostnames": ["api.smart-app.test"]})


def serving(gateway: Gateway) -> list[int]:
    """Return the process ids of the workers that are serving."""
    return [worker["pid"] for worker in workers(gateway) if worker["serving"]]


def test_two_workers_serve(several: Cluster, pair: Gateway) -> None:
    """11.1: all workers accept from the same sockets, and status and metrics cover all of them."""
    host = several.host()
    pids = serving(pair)
    assert len(set(pids)) == 2
    before = metric(pair, 'smartgw_requests_total{status_class="2xx"}')
    clients = [pair.downstream() for _ in range(40)]
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    for client in clients:
        client.send(request)
    assert all(client.read_response().status == 200 for client in clients)
    assert metric(pair, 'smartgw_requests_total{status_class="2xx"}') == before + 40
    assert metric(pair, "smartgw_connections") == 40
    assert sum(worker["connections"] for worker in workers(pair)) == 40
    assert status(pair)["traffic"]["connections"] == 40
    for client in clients:
        client.close()
    wait_until(lambda: metric(pair, "smartgw_connections") == 0)


def test_workers_import_nothing_from_the_working_folder(
    several: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """17.33: the working directory may contain another version's checkout or an app's modules."""
    (tmp_path / "smartgw.py").write_text("raise SystemExit(1)")
    gateway = Gateway(several, TWO)
    monkeypatch.chdir(tmp_path)
    with gateway:
        assert len(serving(gateway)) == 2


def test_a_full_worker_leaves_newcomers_to_the_other(several: Cluster) -> None:
    """3.11: the connection limit is per worker, and a client is served if any worker has room."""
    each = 40
    gateway = several.gateway({**TWO, "limits": {"connections": each}})
    host = several.host()
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    many = Many(gateway.port)
    try:
        # Two fewer than both workers can hold, because each reserves an eighth for when all are
        # full.
        many.add(2 * each - 2, addresses(2 * each), request)
        wait_until(lambda: many.answered() == 2 * each - 2)
        assert many.answers == {"200": 2 * each - 2}
        assert all(worker["connections"] >= each - 2 for worker in workers(gateway))
        many.add(20, addresses(20, first=100), request)
        wait_until(lambda: many.answered() == 2 * each + 18)
        assert many.answers["503"] >= 18
    finally:
        many.close()


def test_a_killed_worker_is_replaced(several: Cluster, pair: Gateway) -> None:
    """11.1: a dead worker is replaced, only its streams are lost, and metric totals
    never decrease.
    """
    host = several.host()
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    clients = [pair.downstream() for _ in range(40)]
    for client in clients:
        client.send(request)
        assert client.read_response().status == 200
    held = {worker["pid"]: worker["connections"] for worker in workers(pair)}
    before = metric(pair, 'smartgw_requests_total{status_class="2xx"}')
    victim = min(held, key=lambda pid: held[pid])
    os.kill(victim, signal.SIGKILL)
    wait_until(lambda: len(serving(pair)) == 2 and victim not in serving(pair))
    kept = [client for client in clients if not client.readable(0.0)]
    assert len(kept) == 40 - held[victim]
    for client in kept:
        client.send(request)
        assert client.read_response().status == 200
    assert metric(pair, 'smartgw_requests_total{status_class="2xx"}') == before + len(kept)
    assert sum(worker["restarts"] for worker in workers(pair)) >= 1
    assert pair.request(host.hostname).status == 200
    for client in clients:
        client.close()


def test_a_worker_that_dies_while_it_starts_is_replaced(several: Cluster) -> None:
    """11.1: the gateway still starts if a worker dies before it begins serving."""
    gateway = Gateway(several, TWO)
    try:
        gateway.spawn()
        wait_until(lambda: _starting(gateway))
        os.kill(_starting(gateway)[0], signal.SIGKILL)
        wait_until(gateway.ready)
        assert len(serving(gateway)) == 2
        assert "was killed by signal 9; restarting" in gateway.log()
    finally:
        gateway.stop()


def test_a_reload_that_is_asked_for_too_early_comes_later(several: Cluster) -> None:
    """11.1: a SIGHUP during startup is handled once the gateway has started."""
    gateway = Gateway(several, TWO)
    try:
        gateway.spawn()
        wait_until(lambda: _starting(gateway))
        gateway.signal(signal.SIGHUP)
        wait_until(lambda: "configuration reloaded" in gateway.log())
        wait_until(gateway.ready)
    finally:
        gateway.stop()


def test_no_worker_starts_in_a_drain(several: Cluster) -> None:
    """11.1: a crash-looping worker is restarted with backoff, but not during a drain."""
    gateway = several.gateway(TWO)
    try:
        stays = max(serving(gateway))
        while "restarting it in 2.00 s" not in gateway.log():
            for pid in _starting(gateway):
                if pid != stays:
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.02)
        assert drain(gateway)[0] == 0
        for pid in _starting(gateway):
            if pid != stays:
                os.kill(pid, signal.SIGKILL)  # the command was slow enough for a worker to start
        time.sleep(2.5)
        assert _starting(gateway) == [stays]
        assert drain(gateway, undo=True)[0] == 0
        wait_until(lambda: len(serving(gateway)) == 2)
    finally:
        gateway.stop()


def _starting(gateway: Gateway) -> list[int]:
    """Return the gateway's worker processes, whether or not they are serving yet."""
    return [child for child in sorted(children(gateway.pid)) if "--channel" in command(child)]


def test_a_stuck_worker_is_replaced(several: Cluster, pair: Gateway) -> None:
    """11.1: a hung worker blocks no clients, and is killed and replaced."""
    victim = serving(pair)[0]
    os.kill(victim, signal.SIGSTOP)
    assert status(pair)["gateway"]["phase"] == "serving"
    assert alive(victim), "whoever waits for it waits until it is ended"
    wait_until(lambda: victim not in serving(pair) and len(serving(pair)) == 2)
    assert not alive(victim)
    # The gateway reports that the worker was stopped, to help with diagnosis.
    assert re.search(rf"worker \d \(pid {victim}, state T in \w+\) is not responding", pair.log())


def test_a_change_reaches_every_worker(several: Cluster, pair: Gateway) -> None:
    """1.4: removing an enrollment stops routing and closes connections in every worker."""
    host = several.host()
    clients = [pair.downstream() for _ in range(20)]
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    for client in clients:
        client.send(request)
        assert client.read_response().status == 200
    entry = next(text for text in several.entries if f'"{host.host_id}"' in text)
    several.entries.remove(entry)
    several.write_enrollment()
    for client in clients:
        answered = 200
        while answered in (200, 502):  # 502: in flight when the host's connection closed
            client.send(request)
            answered = client.read_response().status
        assert answered in (503, 404)
        client.close()
    several.entries.append(entry)
    several.write_enrollment()
    several.wait_healthy(host)
    answers = [pair.request(host.hostname).status for _ in range(20)]
    assert answers == [200] * 20


def test_a_host_that_refuses_is_challenged(several: Cluster, pair: Gateway) -> None:
    """3.7: when a worker reports a refused connection, that host is challenged immediately."""
    host = several.host()
    assert pair.request(host.hostname).status == 200
    host.upstream.refuse()
    wait_until(lambda: pair.request(host.hostname).status in (502, 503))
    wait_until(lambda: pair.state(host.host_id) == "unhealthy")
    host.upstream.listen()


def test_no_worker_is_left(several: Cluster) -> None:
    """11.1: workers exit with their control process, whether it shuts down or gets SIGKILL."""
    first, second = Gateway(several, TWO), Gateway(several, TWO)
    try:
        for gateway in (first, second):
            gateway.start()
        pids = [serving(first), serving(second)]
        assert set(pids[0]) <= children(first.pid)
        assert signal_and_wait(first) == 0
        wait_for_exit(pids[0])
        second.kill()
        wait_for_exit(pids[1])
    finally:
        clean_up_gateways(first, second)


def test_own_hostnames_are_answered(pair: Gateway) -> None:
    """3.1: the control process serves the gateway's own hostnames, whichever worker accepts."""
    answers = [pair.request("api.smart-app.test", "/healthz") for _ in range(8)]
    assert [answer.status for answer in answers] == [200] * 8
