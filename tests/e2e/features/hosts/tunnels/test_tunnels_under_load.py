"""Tunnels are cut, and gateways come and go behind HAProxy."""

import asyncio
import contextlib
import random
import re
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from typing import Any, Protocol, Self

import pytest

from smartgw.routing.tunnels import RECONNECT_SECONDS
from smartgw_hosts.tunnel.dial import GatewayDialer
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.clients.raw_http import Downstream, InvalidResponse, RawResponse
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import signal_and_wait
from tests.support.hosts.tunnel_hosts import TunneledHost, TunnelHostProcess, tunneled_host
from tests.support.processes.servers import Nats, Server, find_binary, free_port
from tests.support.services.relays import Relay
from tests.support.state.state_stores import BUCKET

pytestmark = pytest.mark.slow

HOSTS = 2
WORKERS = 2
CLIENTS = 4
TUNNELS = 16
CUTS = 50


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster with shared state."""
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            yield cluster
        finally:
            cluster.stop()


class App:
    """An app that counts how often each request was executed and delays some responses."""

    def __init__(self, *, large_reads: bool = True) -> None:
        self._large_reads = large_reads
        self.executed: Counter[bytes] = Counter()
        self._lock = threading.Lock()

    def __call__(self, connection: Connection) -> None:
        while True:
            request = connection.request()
            with self._lock:
                self.executed[request.raw_target] += 1
            time.sleep(random.choice((0, 0, 0, 0.02)))
            may_be_large = self._large_reads or request.method != "GET"
            connection.reply(bytes(random.choice((10, 20_000)) if may_be_large else 10))


class RequestTarget(Protocol):
    """A gateway, or a load balancer in front of several gateways."""

    @property
    def port(self) -> int: ...

    def request(self, hostname: str, raw_target: str, method: str) -> RawResponse: ...


class Load:
    """Clients that send reads and writes until the `with` block exits.

    Attributes:
        outcomes: the status of each request and how much of it was sent, by target.
    """

    def __init__(self, gateway: RequestTarget, hostname: str) -> None:
        self.outcomes: dict[str, tuple[int, str]] = {}
        self._gateway = gateway
        self._hostname = hostname
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._send_requests, args=(n,)) for n in range(CLIENTS)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _send_requests(self, client: int) -> None:
        number = 0
        while not self._stopping.is_set():
            number += 1
            method = random.choice(("GET", "POST"))
            target = f"/{method}/{self._gateway.port}/{client}/{number}"
            answer = self._gateway.request(self._hostname, target, method)
            status = answer.status if answer.complete else 0
            self.outcomes[target] = status, answer.header("x-smartgw-request-sent")

    def wait_for_requests(self) -> None:
        """Wait until another 100 requests have completed."""
        before = len(self.outcomes)
        wait_until(lambda: len(self.outcomes) >= before + 100)

    def check(self, app: App) -> None:
        """Check that no read failed, no write ran twice, and errors say if a write was sent."""
        for target, (status, sent) in self.outcomes.items():
            if target.startswith("/GET/"):
                assert status == 200, target
                continue
            assert app.executed[target.encode()] <= (0 if sent == "none" else 1), target
            if status not in (0, 200):
                assert sent in ("none", "full"), (target, status)


def _tunnels(gateway: Gateway) -> int:
    return sum(len(host["tunnels"]) for host in gateway.hosts().values())


def _ended(gateway: Gateway) -> int:
    metrics = gateway.internal("/metrics")[1]
    counts = re.findall(rb"^smartgw_tunnels_closed_total\{.*\} (\S+)$", metrics, re.M)
    return int(sum(map(float, counts)))


def test_cut_tunnels_fail_no_read_and_repeat_no_write(cluster: Cluster) -> None:
    gateway = cluster.gateway()
    # A large response can be cut between its parts, and one that has begun is never retried.
    app = App(large_reads=False)
    app_id = cluster.new_app()
    with Relay(gateway.port) as relay, contextlib.ExitStack() as stack:
        urls = [f"http://127.0.0.1:{relay.port}"]
        for _ in range(TUNNELS):
            host = TunneledHost(cluster, app_id, cluster.new_host_id(), app, urls)
            stack.callback(host.stop)
        wait_until(lambda: _tunnels(gateway) == TUNNELS)
        gateway.wait_for_routing_table()
        with Load(gateway, host.hostname) as load:
            while _ended(gateway) < CUTS:
                if _tunnels(gateway) > 1:  # always leave another tunnel for requests to use
                    relay.cut(TUNNELS)
                time.sleep(random.uniform(0, 0.1))
            load.wait_for_requests()
    load.check(app)


class Balancer(Server):
    """HAProxy in TCP mode, which sends clients to ready gateways and hosts to all gateways."""

    def __init__(self, gateways: Sequence[Gateway], balance: str) -> None:
        super().__init__()
        self.hosts_port = free_port()
        servers = "".join(
            f" server g{n} 127.0.0.1:{gateway.port} check port {gateway.internal_port}\n"
            for n, gateway in enumerate(gateways)
        )
        self._config = f"""\
defaults
 mode tcp
 timeout connect 2s
 timeout client 1h
 timeout server 1h
 # Without this, `inter` is also the timeout, and a busy machine takes healthy gateways out.
 timeout check 30s
 option redispatch 1
 default-server inter 200ms fall 1 rise 1
listen clients
 bind 127.0.0.1:{self.port}
 option httpchk GET /readyz
{servers}
listen hosts
 bind 127.0.0.1:{self.hosts_port}
 balance {balance}
 option httpchk GET /healthz
{servers}
"""

    def command(self) -> list[str]:
        config = self.folder / "haproxy.cfg"
        config.write_text(self._config)
        return [find_binary("haproxy"), "-db", "-f", str(config)]

    def ready(self) -> bool:
        with contextlib.suppress(OSError, InvalidResponse), self._connect() as client:
            client.send(b"GET / HTTP/1.1\r\nHost: nobody.test\r\n\r\n")
            return client.read_response().status > 0
        return False

    def _connect(self) -> Downstream:
        return Downstream(("127.0.0.1", self.port))

    def request(self, hostname: str, raw_target: str, method: str) -> RawResponse:
        """Send a request, and retry a read once if the connection closes, as browsers do."""
        for _ in range(2 if method == "GET" else 1):
            with contextlib.suppress(OSError, InvalidResponse), self._connect() as client:
                head = f"{method} {raw_target} HTTP/1.1\r\nHost: {hostname}\r\n"
                client.send(f"{head}Content-Length: 0\r\n\r\n".encode())
                answer = client.read_response(method)
                if answer.complete:
                    return answer
            # A killed gateway's socket stays open until its last worker has exited.
            time.sleep(0.5)
        return RawResponse(0, b"", [], b"")


def _await_hosts(gateway: Gateway) -> None:
    """Wait until every host has tunnels to every worker."""

    def tunnels_by_replica() -> Counter[str]:
        hosts = gateway.hosts().values()
        return Counter(tunnel["replica"] for host in hosts for tunnel in host["tunnels"])

    wait_until(
        lambda: tunnels_by_replica().total() == HOSTS * WORKERS,
        description=lambda: tunnels_by_replica(),
    )


@pytest.mark.needs("haproxy")
def test_hosts_follow_gateways_behind_a_load_balancer(cluster: Cluster) -> None:
    """Only the writes that are in flight on a killed gateway may fail."""
    app = App()
    settings = {
        "state": {"bucket": BUCKET},
        "processes": {"workers": WORKERS, "shutdown_delay": 1.0},
        # As with the default settings, a starting gateway discovers the others during this
        # time.
        "discovery": {"heartbeat_interval": 3.0},
    }
    instances = [Gateway(cluster, settings) for _ in range(3)]
    leaving, killed, joining = instances
    cluster.start(leaving, killed)
    with contextlib.ExitStack() as stack:
        stack.callback(leaving.stop)
        balancer = stack.enter_context(Balancer(instances, "roundrobin"))
        upstream = Upstream(app)
        stack.callback(upstream.close)
        app_id, url = cluster.new_app(), f"http://127.0.0.1:{balancer.hosts_port}"
        for _ in range(HOSTS):
            host = TunnelHostProcess(cluster, app_id, cluster.new_host_id(), upstream.port, url)
            stack.enter_context(host)
        for gateway in cluster.gateways:
            _await_hosts(gateway)
        with Load(balancer, host.hostname) as load:
            load.wait_for_requests()
            cluster.start(joining)
            _await_hosts(joining)
            cluster.gateways.remove(leaving)
            assert signal_and_wait(leaving) == 0
            killed.kill()
            load.wait_for_requests()
            killed.start()
            _await_hosts(killed)
            load.wait_for_requests()
    load.check(app)
    failed = {target: outcome for target, outcome in load.outcomes.items() if outcome[0] != 200}
    assert len(failed) <= CLIENTS, failed


@pytest.mark.needs("haproxy")
def test_load_balancer_that_pins_a_host_to_one_gateway_is_reported(cluster: Cluster) -> None:
    with contextlib.ExitStack() as stack:
        instances = cluster.start(
            *(Gateway(cluster, {"state": {"bucket": BUCKET}}) for _ in range(2))
        )
        balancer = stack.enter_context(Balancer(instances, "source"))
        upstream = Upstream(App())
        stack.callback(upstream.close)
        url = f"http://127.0.0.1:{balancer.hosts_port}"
        host = TunnelHostProcess(cluster, "far", cluster.new_host_id(), upstream.port, url)
        stack.callback(host.stop)
        host.spawn()
        wait_until(lambda: "did not reach these gateways" in host.log(), description=host.log)
        wait_until(lambda: any("tunnels_missing" in gateway.problems() for gateway in instances))


def test_distant_host_reaches_all_workers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host dials all workers at once, and their requests wait for it."""
    workers = 4
    gateway = cluster.gateway({"state": {"bucket": BUCKET}, "processes": {"workers": workers}})
    may_dial = threading.Event()
    connect = GatewayDialer.connect
    connections = 0

    async def delayed_connect(*args: Any) -> Any:
        nonlocal connections
        connections += 1
        while connections > 1 and not may_dial.is_set():  # noqa: ASYNC110 - another event loop
            await asyncio.sleep(0.01)
        return await connect(*args)

    monkeypatch.setattr(GatewayDialer, "connect", delayed_connect)
    # Otherwise, dials that time out one after another would look like concurrent connections.
    monkeypatch.setattr("smartgw_hosts.tunnel.agent.DIAL_TIMEOUT", 3_600)
    # The host must start with a tunnel to only one worker.
    monkeypatch.setattr(gateway, "has_tunnels_from", lambda name: gateway.state(name) == "healthy")
    with tunneled_host(cluster, gateway) as host, ThreadPoolExecutor(16) as clients:
        wait_until(lambda: connections > workers, description=lambda: connections)
        answers = [clients.submit(gateway.request, host.hostname, "/", "POST") for _ in range(16)]
        time.sleep(RECONNECT_SECONDS + 0.3)
        may_dial.set()
        assert [answer.result().status for answer in answers] == [200] * 16

        def tunnel_counts() -> list[int]:
            tunnels = gateway.host_record(host.host_id)["tunnels"]
            return list(Counter(tunnel["replica"] for tunnel in tunnels).values())

        wait_until(lambda: tunnel_counts() == [1] * workers, description=tunnel_counts)
