"""Upgrades by handover: crashes, tunnel hosts, reports and false alarms."""

import asyncio
import contextlib
import json
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from smartgw.control.health.heartbeat import MISSING_SECONDS, GatewayReport, decode, subject_of
from smartgw.routing.tunnels import RECONNECT_SECONDS
from smartgw_hosts.tunnel.dial import GatewayDialer
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request, serve
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.crashing_gateway import NEW_STEPS, OLD_STEPS
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.gateways.generations import (
    FAST_SHUTDOWN,
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
    status,
)
from tests.support.gateways.rollout_gateways import call
from tests.support.hosts.tunnel_hosts import StartAnyHost, TunnelHostProcess, tunneled_host
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    nats = Nats(jetstream=True).start()
    instance = Cluster(nats=nats)
    try:
        yield instance
    finally:
        instance.stop()
        nats.stop()


@pytest.fixture
def generations(cluster: Cluster) -> Iterator[list[Gateway]]:
    """The gateways started by a test. None of them may log a traceback."""
    started: list[Gateway] = []
    try:
        yield started
        assert [item.log() for item in started if "Traceback" in item.log()] == []
    finally:
        clean_up_gateways(*reversed(started))


class CrashingGateway(Successor):
    """A generation that kills itself at a step of a handover."""

    def command(self) -> list[str]:
        arguments = [str(self.folder / "crash-at"), "serve", "--config", str(self.config)]
        return [sys.executable, "-m", "tests.support.gateways.crashing_gateway", *arguments]

    def crash_at(self, step: str) -> None:
        (self.folder / "crash-at").write_text(step)

    def ready(self) -> bool:
        return "serving on" in self.log() and Gateway.ready(self)


class RestartedGateway(Successor):
    """A generation that starts whether or not a previous generation hands over."""

    def ready(self) -> bool:
        return "serving on" in self.log() and Gateway.ready(self)


def stream_or_reply(connection: Connection, request: Request) -> None:
    if request.raw_target != b"/stream":
        connection.reply()
        return
    connection.send(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
        b"Transfer-Encoding: chunked\r\n\r\n2\r\n:\n\r\n"
    )
    connection.wait_closed(4 * WAIT_TIMEOUT)


def open_stream(gateway: Gateway, hostname: str) -> Downstream:
    """Open an event stream, which keeps a generation alive after it has handed over."""
    client = gateway.downstream()
    client.send(f"GET /stream HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
    assert client.head().status == 200
    return client


def set_workers(gateway: Gateway, count: int) -> None:
    """Change the number of workers for the next generation."""
    gateway.edit_config({"processes": {"workers": count}})


def test_a_gateway_starts_while_earlier_generations_drain(
    cluster: Cluster, generations: list[Gateway], tmp_path: Path
) -> None:
    """A draining process blocks no address, whether its successor crashed or was stopped."""
    changes = {
        "processes": {"shutdown_delay": 0},
        "state": {"dir": str(tmp_path / "state")},
        "dns": {"listen": [f"127.0.0.1:{free_port()}"]},
    }
    first = gateway_with_handover(cluster, changes)
    early, crashed = CrashingGateway(first), Successor(first)
    stopped, last = RestartedGateway(first), RestartedGateway(first)
    generations += [first, early, crashed, stopped, last]
    host = cluster.host(per_request(stream_or_reply))
    wait_until(lambda: first.request(host.hostname).status == 200)

    token = tmp_path / "state" / "operator.json"
    before = token.read_text()
    early.crash_at("before take")
    early.spawn()
    wait_until(lambda: "continuing to serve" in first.log())
    assert token.read_text() == before, "commands on this machine still reach the gateway"

    with open_stream(first, host.hostname):
        crashed.start()
        crashed.kill()
        stopped.start()
        wait_until(lambda: stopped.request(host.hostname).status == 200)
        assert first.running
    with open_stream(stopped, host.hostname):
        stopped.signal(signal.SIGTERM)
        wait_until(lambda: "closing the listening sockets" in stopped.log())
        last.start()
        assert last.request(host.hostname).status == 200
        assert stopped.running
    assert exit_code(stopped) == 0


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_either_process_is_killed_at_each_step(
    cluster: Cluster, generations: list[Gateway], tmp_path: Path, workers: int
) -> None:
    """After each crash, a gateway serves or can be started, and hands over again."""
    changes = {
        "processes": {"shutdown_delay": 0, "workers": workers},
        "state": {"dir": str(tmp_path / "state")},
        "dns": {"listen": [f"127.0.0.1:{free_port()}"]},
    }
    first = gateway_with_handover(cluster, changes)
    generations.append(first)
    host = cluster.host(per_request(stream_or_reply))

    def generation() -> CrashingGateway:
        instance = CrashingGateway(first)
        generations.append(instance)
        return instance

    def serves(gateway: Gateway) -> bool:
        return all(gateway.request(item.hostname).status == 200 for item in (host, tunnel_host))

    with tunneled_host(cluster, first) as tunnel_host:
        current = generation().start()
        for step in NEW_STEPS:
            with open_stream(current, host.hostname):
                victim = generation()
                victim.crash_at(step)
                victim.spawn()
                assert exit_code(victim) == -signal.SIGKILL, step
                if NEW_STEPS.index(step) <= NEW_STEPS.index("before take"):
                    assert serves(current), step
                current = generation().start()
                wait_until(lambda gateway=current: serves(gateway), description=step)  # type: ignore[misc]
        for step in OLD_STEPS:
            victim = current
            victim.crash_at(step)
            current = generation().start()
            assert exit_code(victim) == -signal.SIGKILL, step
            wait_until(lambda gateway=current: serves(gateway), description=step)  # type: ignore[misc]


def test_an_app_that_has_lost_its_host_stays_down(
    cluster: Cluster, generations: list[Gateway], start_any_host: StartAnyHost, host_kind: str
) -> None:
    """The next generation never sees the host, which must not make the app look new."""
    before = gateway_with_handover(cluster, {"processes": {"workers": 1}})
    after = Successor(before)
    generations += [before, after]
    app, unused = cluster.new_app(), cluster.new_app()
    call(before, "POST", "changes?wait=20", {"apps": {app: {}, unused: {}}})

    def state(gateway: Gateway, app_id: str) -> str:
        return str(call(gateway, "GET", f"apps/{app_id}")["status"]["state"])

    host = start_any_host(before, app=app)
    if host_kind == "direct":
        cluster.enroll(host.host_id, apps=[app])  # instead of a wildcard, which names no app
    wait_until(lambda: state(before, app) == "live")
    host.stop()
    wait_until(lambda: before.state(host.host_id) == "unhealthy" and state(before, app) == "down")
    after.start()
    exit_code(before)
    wait_until(lambda: state(after, app) == "down")
    assert state(after, unused) == "pending"


def test_requests_wait_for_slow_tunnel_hosts(
    cluster: Cluster, generations: list[Gateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requests wait for slow tunnel hosts, including verifier-admitted and late ones."""

    def confirm(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply(b'{"apps": ["pods"]}')

    verifier = Upstream(per_request(confirm))
    changes = {"processes": {"workers": 1}, "tunnels": {"verifier_url": verifier.address}}
    before = gateway_with_handover(cluster, changes)
    after = Successor(before)
    generations += [before, after]
    set_workers(before, 2)
    may_dial = threading.Event()
    connect = GatewayDialer.connect

    async def delayed_connect(*args: Any) -> Any:
        while not may_dial.is_set():  # noqa: ASYNC110 - each host has its own event loop
            await asyncio.sleep(0.05)
        return await connect(*args)

    with contextlib.ExitStack() as stack:
        stack.callback(verifier.close)
        verified = tunneled_host(cluster, before, app="pods", host_id="pod-1", token="secret")
        hosts = [stack.enter_context(verified)]
        after.spawn()
        wait_until(lambda: "the new process is starting" in before.log())
        after.freeze()
        hosts.append(stack.enter_context(tunneled_host(cluster, before)))
        monkeypatch.setattr(GatewayDialer, "connect", delayed_connect)
        after.thaw()
        wait_until(lambda: "took over" in after.log())
        clients = stack.enter_context(ThreadPoolExecutor(8))
        stack.callback(may_dial.set)
        answers = [clients.submit(after.request, host.hostname, "/", "POST") for host in hosts * 4]
        assert after.internal("/readyz")[0] == 200
        time.sleep(RECONNECT_SECONDS + 1)  # longer than requests wait for a lost host
        may_dial.set()
        assert [answer.result().status for answer in answers] == [200] * 8


@contextlib.contextmanager
def reports_of(gateway: Gateway) -> Iterator[list[GatewayReport]]:
    """Collect the reports that are published under a gateway's name."""
    subject = subject_of(gateway.cluster.cluster_id, f"gateway-{gateway.port}")
    reports: list[GatewayReport] = []
    with (
        socket.create_connection(("127.0.0.1", gateway.cluster.nats.port)) as sock,
        sock.makefile("rb") as lines,
    ):
        sock.sendall(b'CONNECT {"verbose":false}\r\nSUB %b 1\r\nPING\r\n' % subject.encode())
        while lines.readline() != b"PONG\r\n":
            pass

        def collect() -> None:
            for line in lines:
                if line.startswith(b"MSG"):
                    report = decode(lines.read(int(line.split()[-1])), subject, ())
                    if report is not None:
                        reports.append(report)

        collector = threading.Thread(target=collect)
        collector.start()
        try:
            yield reports
        finally:
            sock.shutdown(socket.SHUT_RDWR)
            collector.join()


def test_a_handover_raises_no_alarm_and_one_generation_reports(
    cluster: Cluster, generations: list[Gateway], tmp_path: Path
) -> None:
    """The old generation's file locks are expected, and reports never alternate."""
    state = tmp_path / "state"
    changes = {"state": {"dir": str(state)}}
    before = gateway_with_handover(cluster, changes)
    after = Successor(before)
    generations += [before, after]
    host = cluster.host(per_request(stream_or_reply))
    wait_until(lambda: before.request(host.hostname).status == 200)
    wait_until(lambda: (state / "snapshot").exists() and (state / "desired").exists())
    # The new generation listens for a whole heartbeat, and meanwhile tries to write its files.
    before.change_settings({"discovery": {"heartbeat_interval": 3.0}})

    with reports_of(before) as reports:
        with open_stream(before, host.hostname):
            after.start()
        assert exit_code(before) == 0
        wait_until(lambda: reports)
        assert signal_and_wait(after, signal.SIGINT) == 0
        wait_until(lambda: reports[-1].leaving)

    *running, _ = reports
    assert {(report.mode, report.leaving) for report in running} == {("live", False)}
    replicas = [report.replicas for report in running]
    assert replicas == sorted(replicas, key=lambda item: item == replicas[-1])
    for alarm in ("disk_full", "another process"):
        assert alarm not in after.log()


def test_a_handover_remembers_which_gateways_hang_and_which_have_stopped(
    generations: list[Gateway],
) -> None:
    def silent(gateway: Gateway) -> set[str]:
        problems = json.loads(gateway.internal("/api/v3/problems")[1])["problems"]
        current = (problem for problem in problems if problem["resolved_at"] is None)
        return {
            each["subject"]["name"] for each in current if each["id"] == "gateway_not_reporting"
        }

    def states(gateway: Gateway) -> dict[str, str]:
        listed = json.loads(gateway.internal("/api/v3/gateways")[1])["gateways"]
        return {each["gateway"]: each["state"] for each in listed}

    with Nats(jetstream=True) as nats, contextlib.ExitStack() as stack:
        cluster = Cluster(nats=nats)
        stack.callback(cluster.stop)
        generations += [gateway_with_handover(cluster, FAST_SHUTDOWN) for _ in range(3)]
        first, hanging, stopped = generations
        hanging_id, stopped_id = (status(each)["gateway"]["id"] for each in (hanging, stopped))
        wait_until(lambda: {hanging_id, stopped_id} <= states(first).keys())
        hanging.freeze()
        stack.callback(hanging.thaw)
        assert signal_and_wait(stopped) == 0

        generations.append(second := Successor(first))
        second.start()
        assert exit_code(first) == 0
        expected = {f"{cluster.cluster_id}/{hanging_id}"}
        wait_until(lambda: silent(second) == expected, MISSING_SECONDS + WAIT_TIMEOUT)

        generations.append(third := Successor(second))
        third.start()
        assert exit_code(second) == 0
        assert (states(third)[hanging_id], states(third)[stopped_id]) == ("silent", "stopped")
        wait_until(lambda: silent(third) == expected)
        hanging.thaw()
        wait_until(lambda: not silent(third))


@contextlib.contextmanager
def load(gateway: Gateway, hostnames: Sequence[str], pause: float) -> Iterator[Counter[str]]:
    """Send reads and writes to each hostname on new connections, and count the outcomes."""
    outcomes = Counter[str]()
    lock = threading.Lock()
    stop = threading.Event()

    def send(hostname: str, method: str) -> None:
        while not stop.wait(pause):
            try:
                answer = gateway.request(hostname, "/", method)
                outcome = hostname if answer.status == 200 else f"{hostname} {answer.body!r}"
            except Exception as error:
                outcome = f"{hostname} {error!r}"
            with lock:
                outcomes[outcome] += 1

    clients = [
        threading.Thread(target=send, args=(hostname, method))
        for hostname in hostnames
        for method in ("GET", "POST")
    ]
    for client in clients:
        client.start()
    try:
        yield outcomes
    finally:
        stop.set()
        for client in clients:
            client.join()


@pytest.mark.parametrize(
    ("workers", "siblings", "pause"),
    [
        pytest.param([2, 1], 0, 0.05, id="2 handovers"),
        pytest.param([1, 2, 4, 2, 1] * 4, 1, 0.01, id="20 handovers", marks=pytest.mark.slow),
    ],
)
def test_handovers_under_load_lose_no_request(
    cluster: Cluster,
    generations: list[Gateway],
    tmp_path: Path,
    workers: list[int],
    siblings: int,
    pause: float,
) -> None:
    """Handovers under load lose no sidecar or tunnel request, with any
    worker count.
    """
    changes = {"processes": {"workers": 1}, "state": {"dir": str(tmp_path / "state")}}
    first = gateway_with_handover(cluster, changes)
    generations.append(first)
    others = [Gateway(cluster).start() for _ in range(siblings)]
    generations += others
    first_url, *other_urls = (f"http://127.0.0.1:{item.port}" for item in (first, *others))
    options = [word for url in other_urls for word in ("--tunnel", url)]
    app = Upstream(serve)
    sidecar_app = cluster.new_app("sidecar")
    sidecar = Sidecar(cluster, cluster.new_host_id(), [sidecar_app], app.port, raw=False)
    tunnel_app = cluster.new_app("tunnel")
    tunnel = TunnelHostProcess(
        cluster, tunnel_app, cluster.new_host_id(), app.port, first_url, *options
    )
    hostnames = [f"{sidecar_app}.{BASE_DOMAIN}", tunnel.hostname]
    with contextlib.closing(app), sidecar, tunnel:
        wait_until(lambda: all(first.request(hostname).status == 200 for hostname in hostnames))
        with load(first, hostnames, pause) as outcomes:
            for count in workers:
                set_workers(first, count)
                generations.append(Successor(first))
                generations[-1].start()
            served = outcomes.copy()
            wait_until(lambda: all(outcomes[name] >= served[name] + 10 for name in hostnames))
    print(dict(outcomes))
    assert set(outcomes) == set(hostnames)
    assert not any("disk_full" in item.log() for item in generations)
