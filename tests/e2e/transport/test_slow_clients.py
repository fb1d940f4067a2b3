"""Liveness probes distinguish slow hosts, gateways and clusters from unresponsive ones."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.faulty_networks import FaultyFederation, request_count
from tests.support.gateways.gateway import Cluster, Gateway, Host, MakeHost, wait_until
from tests.support.gateways.policy_gateway import PolicyGateway
from tests.support.processes.servers import free_port

# Seconds without a response before a probe is sent, and seconds to wait for the probe's response.
PROBE_AFTER, PROBE_TIMEOUT = 0.5, 1.5
SLOW_RESPONSE_SECONDS = 3 * (PROBE_AFTER + PROBE_TIMEOUT)
"""Much longer than it takes a probe to time out."""
RESPONSE_TIMEOUT = 30.0
"""The request deadline, which no test should reach even on a busy machine."""
SETTINGS: dict[str, Any] = {
    "timeouts": {"response_headers": RESPONSE_TIMEOUT},
    "upstream": {
        "probe_after": PROBE_AFTER,
        "challenge_timeout": PROBE_TIMEOUT,
        "connect_timeout": 1.0,
    },
    "rate_limits": {"requests": 1_000_000},
}


class SlowHost:
    """A host script that responds slowly and can simulate a frozen process."""

    def __init__(self, name: str = "", seconds: float = 0.0) -> None:
        self.name = name
        self.seconds = seconds
        self.running = threading.Event()
        self.running.set()

    def __call__(self, connection: Connection) -> None:
        per_request(self._answer)(connection)

    def _answer(self, connection: Connection, request: Request) -> None:
        connection.read_body(request)
        time.sleep(self.seconds)
        self.running.wait(60)
        connection.reply(b"" if request.method == "HEAD" else self.name.encode())

    def freeze(self, host: Host) -> None:
        """Stop responding to both requests and challenges."""
        host.upstream.responder = None
        self.running.clear()

    def thaw(self, host: Host) -> None:
        """Resume, and handle the requests that arrived while frozen."""
        host.upstream.responder = host.responder
        self.running.set()


@pytest.fixture(scope="module")
def probing_gateway(cluster: Cluster, gateway: Gateway) -> Iterator[Gateway]:
    """A gateway in a cluster without peers."""
    instance = cluster.gateway(SETTINGS)
    yield instance
    instance.stop()


@pytest.fixture(scope="module")
def wired_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyFederation]:
    with FaultyFederation(tmp_path_factory.mktemp("slow"), settings=SETTINGS) as wired_clusters:
        yield wired_clusters


@pytest.fixture
def mesh(wired_clusters: FaultyFederation) -> Iterator[FaultyFederation]:
    yield wired_clusters
    wired_clusters.heal()


def start_request(
    pool: ThreadPoolExecutor,
    mesh: FaultyFederation,
    entry_cluster: str,
    app: str,
    *request_args: str,
) -> Future[RawResponse]:
    """Start a request in the background."""
    return pool.submit(
        mesh.request, entry_cluster, app, *request_args, timeout=RESPONSE_TIMEOUT + 10
    )


# ---- slow ----


def test_a_slow_request_runs_once_and_is_answered(mesh: FaultyFederation) -> None:
    """Whichever gateway receives it, the request runs once at the owner and
    nowhere else.
    """
    app = mesh.app("c2")
    hosts = {
        item: mesh.host(item, app, SlowHost(item, SLOW_RESPONSE_SECONDS))
        for item in ("c1", "c2", "c3")
    }
    cases = [
        (entry_cluster, method)
        for entry_cluster in ("c1", "c2")
        for method in ("GET", "HEAD", "OPTIONS", "POST")
    ]
    with ThreadPoolExecutor(len(cases)) as pool:
        answers = [
            start_request(pool, mesh, entry_cluster, app, f"/{entry_cluster}/{method}", method)
            for entry_cluster, method in cases
        ]
        results = [
            (item.result().status, item.result().header("x-failover-cluster")) for item in answers
        ]
    assert results == [(200, "")] * len(cases)
    for entry_cluster, method in cases:
        assert [request_count(hosts[item], f"/{entry_cluster}/{method}") for item in hosts] == [
            0,
            1,
            0,
        ]


def test_slow_responses_are_not_peer_failures(mesh: FaultyFederation) -> None:
    """Slow responses do not open a peer's circuit, and a slow probe request does not keep it
    open.
    """
    app = mesh.app("c2")
    host = mesh.host("c2", app, SlowHost("c2", SLOW_RESPONSE_SECONDS))
    before = mesh.metric("c1", "smartgw_peer_circuit_opens_total")
    with ThreadPoolExecutor(40) as pool:
        answers = [start_request(pool, mesh, "c1", app) for _ in range(40)]
        assert {answer.result().status for answer in answers} == {200}
    assert mesh.metric("c1", "smartgw_peer_circuit_opens_total") == before
    assert len(host.upstream.requests) == 40


def test_only_one_probe_is_sent_at_a_time(probing_gateway: Gateway, make_host: MakeHost) -> None:
    """A host is probed once per `probe_after`, regardless of how many requests are waiting."""
    host = make_host(SlowHost("", SLOW_RESPONSE_SECONDS))
    before, started = len(host.upstream.challenges), time.monotonic()
    with ThreadPoolExecutor(40) as pool:
        futures = [
            pool.submit(probing_gateway.request, host.hostname, timeout=RESPONSE_TIMEOUT)
            for _ in range(40)
        ]
        assert {item.result().status for item in futures} == {200}
    # Each new connection also received one challenge.
    cases = (
        len(host.upstream.challenges) - before - len({r.connection for r in host.upstream.requests})
    )
    assert 1 <= cases <= (time.monotonic() - started) / PROBE_AFTER + 4


def test_fast_responses_trigger_no_probe(probing_gateway: Gateway, make_host: MakeHost) -> None:
    """A request that is answered in time triggers no probe."""
    host = make_host(SlowHost())
    probing_gateway.request(host.hostname)
    before = len(host.upstream.challenges)
    with probing_gateway.downstream() as client:
        until = time.monotonic() + 3 * PROBE_AFTER
        while time.monotonic() < until:
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            assert client.read_response().status == 200
    assert len(host.upstream.challenges) <= before + 1


def test_a_host_that_takes_no_new_connections_finishes_its_work(
    probing_gateway: Gateway, make_host: MakeHost
) -> None:
    """A host that refuses the probe connection is alive, so it can finish draining."""
    draining = make_host(SlowHost("leaving", SLOW_RESPONSE_SECONDS))
    other = make_host(SlowHost("other"), app=draining.app)
    with ThreadPoolExecutor(8) as pool:
        futures = [
            pool.submit(probing_gateway.request, draining.hostname, timeout=RESPONSE_TIMEOUT)
            for _ in range(8)
        ]
        wait_until(lambda: len(draining.upstream.requests) + len(other.upstream.requests) == 8)
        started = len(draining.upstream.requests)
        draining.upstream.refuse()
        bodies = [answer.result().body for answer in futures]
    assert bodies.count(b"leaving") == started > 0


def test_paused_gateway_does_not_mark_hosts_as_failed(
    probing_gateway: Gateway, make_host: MakeHost
) -> None:
    """After a gateway pause, the response may already be waiting in the socket buffer."""
    host = make_host(SlowHost("", SLOW_RESPONSE_SECONDS))
    make_host(SlowHost("another"), app=host.app)
    with ThreadPoolExecutor(8) as pool:
        ask = [
            pool.submit(probing_gateway.request, host.hostname, timeout=RESPONSE_TIMEOUT)
            for _ in range(8)
        ]
        wait_until(lambda: host.upstream.requests, description="the host's work")
        time.sleep(PROBE_AFTER * 1.2)
        probing_gateway.freeze()
        time.sleep(3 * PROBE_TIMEOUT)
        probing_gateway.thaw()
        bodies = [answer.result().body for answer in ask]
    assert bodies.count(b"") == len(host.upstream.requests)


# ---- frozen ----


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
def test_read_on_frozen_host_is_retried_quickly(
    probing_gateway: Gateway, make_host: MakeHost, method: str
) -> None:
    """The read is retried on the next host even though it was sent, as are all
    waiting reads.
    """
    script = SlowHost("frozen")
    host = make_host(script)
    other = make_host(SlowHost("other"), app=host.app)
    while not host.upstream.requests:
        probing_gateway.request(host.hostname)
    script.freeze(host)
    with ThreadPoolExecutor(20) as pool:
        ask = [pool.submit(probing_gateway.request, host.hostname, "/r", method) for _ in range(20)]
        assert {answer.result().status for answer in ask} == {200}
    assert request_count(host, "/r") > 0
    assert request_count(other, "/r") == 20
    # From now on, the frozen host gets no requests.
    wait_until(
        lambda: probing_gateway.state(host.host_id) == "unhealthy", description="status tells it"
    )
    count_before = request_count(host, "/w")
    assert {probing_gateway.request(host.hostname, "/w", "POST").status for _ in range(20)} == {200}
    assert request_count(host, "/w") == count_before
    script.thaw(host)


def test_write_on_frozen_host_is_not_retried(probing_gateway: Gateway, make_host: MakeHost) -> None:
    """A write is never sent twice, and a host that resumes can still answer it."""
    script = SlowHost("frozen")
    host = make_host(script)
    other = make_host(SlowHost("other"), app=host.app)
    script.freeze(host)
    with ThreadPoolExecutor(20) as pool:
        ask = [
            pool.submit(probing_gateway.request, host.hostname, "/w", "POST", timeout=60)
            for _ in range(20)
        ]
        wait_until(lambda: request_count(host, "/w") + request_count(other, "/w") == 20)
        time.sleep(2 * (PROBE_AFTER + PROBE_TIMEOUT))
        script.thaw(host)
        assert {answer.result().status for answer in ask} == {200}
    assert request_count(host, "/w") + request_count(other, "/w") == 20


def test_failover_when_all_owner_hosts_are_frozen(mesh: FaultyFederation) -> None:
    """The owner's gateway detects both frozen hosts at once, and the sender fails over."""
    app = mesh.app("c2")
    scripts = [SlowHost("c2"), SlowHost("c2")]
    hosts = [mesh.host("c2", app, script) for script in scripts]
    mesh.start_hosts(app, "c1")
    for entry_cluster in ("c1", "c2"):
        mesh.request(entry_cluster, app)
    for script, host in zip(scripts, hosts, strict=True):
        script.freeze(host)
    for entry_cluster in ("c1", "c2"):
        answer = mesh.request(entry_cluster, app, f"/r/{entry_cluster}", timeout=RESPONSE_TIMEOUT)
        assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
    for script, host in zip(scripts, hosts, strict=True):
        script.thaw(host)


def test_failover_when_owner_gateway_is_frozen(mesh: FaultyFederation) -> None:
    """A read fails over once the gateway is known to be unresponsive. A write waits and runs
    once.
    """
    app = mesh.app("c2")
    hosts = mesh.start_hosts(app)
    for _ in range(2):
        assert mesh.request("c1", app, "/warm", "POST").status == 200
    mesh.gateways["c2"].freeze()
    try:
        with ThreadPoolExecutor(2) as pool:
            write = start_request(pool, mesh, "c1", app, "/w", "POST")
            answer = mesh.request("c1", app, "/r", timeout=RESPONSE_TIMEOUT)
            assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
            mesh.gateways["c2"].thaw()
            assert write.result().status in (200, 504)
    finally:
        mesh.gateways["c2"].thaw()
    assert [request_count(hosts[item], "/w") for item in ("c1", "c3")] == [0, 0]
    assert request_count(hosts["c2"], "/w") <= 1


def test_request_moves_to_owners_other_gateway(mesh: FaultyFederation) -> None:
    """A cluster is reachable as long as one of its gateways responds."""
    app = mesh.app("c2")
    hosts = mesh.start_hosts(app)
    port = free_port()
    second = mesh.start("c2", port)
    mesh.urls["c2"].append(f"http://127.0.0.1:{port}")
    mesh.update_directory()
    for _ in range(20):
        assert mesh.request("c1", app, "/warm").status == 200
    second.freeze()
    try:
        with ThreadPoolExecutor(20) as pool:
            answers = [start_request(pool, mesh, "c1", app, "/r") for _ in range(20)]
            assert {item.result().header("x-failover-cluster") for item in answers} == {""}
    finally:
        second.thaw()
        mesh.urls["c2"].pop()
        mesh.update_directory()
    assert request_count(hosts["c2"], "/r") >= 20


# ---- per-app timeouts ----


def test_per_app_timeouts(cluster: Cluster, gateway: Gateway, make_host: MakeHost) -> None:
    """An app's response header and idle timeouts may be longer or shorter than
    the defaults.
    """
    apps = {name: cluster.new_app(name) for name in ("usual", "patient", "hasty", "stalling")}
    policies = {apps["patient"]: {"response_timeout": 60}, apps["hasty"]: {"response_timeout": 1}}
    policies[apps["stalling"]] = {"idle_timeout": 1}
    wired_clusters = PolicyGateway(cluster, policies, {"timeouts": {"response_headers": 3.0}})
    cluster.gateways.append(wired_clusters.start())
    hosts = {
        name: make_host(SlowHost(name, 5.0), apps[name]) for name in ("usual", "patient", "hasty")
    }

    def stall(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nab")
        connection.wait_closed(30)
        raise EOFError

    hosts["stalling"] = make_host(per_request(stall), apps["stalling"])

    def timed_request(name: str) -> tuple[int, float]:
        started = time.monotonic()
        answer = wired_clusters.request(hosts[name].hostname, timeout=50)
        return answer.status if answer.complete else 0, time.monotonic() - started

    try:
        with ThreadPoolExecutor(4) as pool:
            results = dict(zip(hosts, pool.map(timed_request, hosts), strict=True))
    finally:
        wired_clusters.stop()
    assert {name: status for name, (status, _) in results.items()} == {
        **{"usual": 504, "patient": 200, "hasty": 504},
        "stalling": 0,
    }
    assert results["hasty"][1] < results["usual"][1] < results["patient"][1]
    assert results["stalling"][1] < results["patient"][1]
