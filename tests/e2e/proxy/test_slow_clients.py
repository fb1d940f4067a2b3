"""5.1: liveness probes distinguish slow hosts, gateways and clusters from unresponsive ones."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.faulty_networks import Wired, arrived
from tests.support.gateway import Cluster, Gateway, Host, MakeHost, wait_until
from tests.support.policy_gateway import PolicyGateway
from tests.support.raw_http import RawResponse
from tests.support.servers import free_port
from tests.support.upstreams import Connection, Request, each

# Seconds without a response before a probe is sent, and seconds to wait for the probe's response.
WAIT, SILENCE = 0.5, 1.5
SLOW = 3 * (WAIT + SILENCE)
"""Much longer than it takes a probe to time out."""
PATIENCE = 30.0
"""The request deadline, which no test should reach even on a busy machine."""
SETTINGS: dict[str, Any] = {
    "timeouts": {"response_headers": PATIENCE},
    "upstream": {"probe_after": WAIT, "challenge_timeout": SILENCE, "connect_timeout": 1.0},
    "rate_limits": {"requests": 1_000_000},
}


class Slow:
    """A host script that responds slowly and can simulate a frozen process."""

    def __init__(self, name: str = "", seconds: float = 0.0) -> None:
        self.name = name
        self.seconds = seconds
        self.goes = threading.Event()
        self.goes.set()

    def __call__(self, connection: Connection) -> None:
        each(self._answer)(connection)

    def _answer(self, connection: Connection, request: Request) -> None:
        connection.read_body(request)
        time.sleep(self.seconds)
        self.goes.wait(60)
        connection.reply(b"" if request.method == "HEAD" else self.name.encode())

    def freeze(self, host: Host) -> None:
        """Stop responding to both requests and challenges."""
        host.upstream.responder = None
        self.goes.clear()

    def thaw(self, host: Host) -> None:
        """Resume, and handle the requests that arrived while frozen."""
        host.upstream.responder = host.responder
        self.goes.set()


@pytest.fixture(scope="module")
def patient(cluster: Cluster, gateway: Gateway) -> Iterator[Gateway]:
    """A gateway in a cluster without peers."""
    made = cluster.gateway(SETTINGS)
    yield made
    made.stop()


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wired]:
    with Wired(tmp_path_factory.mktemp("slow"), settings=SETTINGS) as made:
        yield made


@pytest.fixture
def three(made: Wired) -> Iterator[Wired]:
    yield made
    made.heal()


def began(
    pool: ThreadPoolExecutor, three: Wired, at: str, app: str, *what: str
) -> Future[RawResponse]:
    """Start a request in the background."""
    return pool.submit(three.ask, at, app, *what, timeout=PATIENCE + 10)


# ---- slow ----


def test_a_slow_request_runs_once_and_is_answered(three: Wired) -> None:
    """5.1, P02: whichever gateway receives it, the request runs once at the owner and
    nowhere else.
    """
    app = three.app("c2")
    hosts = {one: three.host(one, app, Slow(one, SLOW)) for one in ("c1", "c2", "c3")}
    asked = [(at, method) for at in ("c1", "c2") for method in ("GET", "HEAD", "OPTIONS", "POST")]
    with ThreadPoolExecutor(len(asked)) as pool:
        answers = [began(pool, three, at, app, f"/{at}/{method}", method) for at, method in asked]
        found = [
            (one.result().status, one.result().header("x-failover-cluster")) for one in answers
        ]
    assert found == [(200, "")] * len(asked)
    for at, method in asked:
        assert [arrived(hosts[one], f"/{at}/{method}") for one in hosts] == [0, 1, 0]


def test_slow_answers_are_no_failures_of_a_peer(three: Wired) -> None:
    """5.2: slow responses do not open a peer's circuit, and a slow probe request does not keep it
    open.
    """
    app = three.app("c2")
    host = three.host("c2", app, Slow("c2", SLOW))
    before = three.metric("c1", "smartgw_peer_circuit_opens_total")
    with ThreadPoolExecutor(40) as pool:
        answers = [began(pool, three, "c1", app) for _ in range(40)]
        assert {answer.result().status for answer in answers} == {200}
    assert three.metric("c1", "smartgw_peer_circuit_opens_total") == before
    assert len(host.upstream.requests) == 40


def test_one_question_at_a_time(patient: Gateway, make_host: MakeHost) -> None:
    """5.1: a host is probed once per `probe_after`, regardless of how many requests are waiting."""
    host = make_host(Slow("", SLOW))
    before, begun = len(host.upstream.challenges), time.monotonic()
    with ThreadPoolExecutor(40) as pool:
        ask = [pool.submit(patient.request, host.hostname, timeout=PATIENCE) for _ in range(40)]
        assert {one.result().status for one in ask} == {200}
    # Each new connection also received one challenge.
    asked = (
        len(host.upstream.challenges) - before - len({r.connection for r in host.upstream.requests})
    )
    assert 1 <= asked <= (time.monotonic() - begun) / WAIT + 4


def test_quick_answers_ask_nothing(patient: Gateway, make_host: MakeHost) -> None:
    """5.1: a request that is answered in time triggers no probe."""
    host = make_host(Slow())
    patient.request(host.hostname)
    before = len(host.upstream.challenges)
    with patient.downstream() as client:
        until = time.monotonic() + 3 * WAIT
        while time.monotonic() < until:
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            assert client.read_response().status == 200
    assert len(host.upstream.challenges) <= before + 1


def test_a_host_that_takes_no_new_connections_finishes_its_work(
    patient: Gateway, make_host: MakeHost
) -> None:
    """5.1, 11.1: a host that refuses the probe connection is alive, so it can finish draining."""
    leaving = make_host(Slow("leaving", SLOW))
    other = make_host(Slow("other"), app=leaving.app)
    with ThreadPoolExecutor(8) as pool:
        ask = [pool.submit(patient.request, leaving.hostname, timeout=PATIENCE) for _ in range(8)]
        wait_until(lambda: len(leaving.upstream.requests) + len(other.upstream.requests) == 8)
        begun = len(leaving.upstream.requests)
        leaving.upstream.refuse()
        bodies = [answer.result().body for answer in ask]
    assert bodies.count(b"leaving") == begun > 0


def test_a_gateway_that_stood_still_blames_nobody(patient: Gateway, make_host: MakeHost) -> None:
    """5.1, 1.7: after a gateway pause, the response may already be waiting in the socket buffer."""
    host = make_host(Slow("", SLOW))
    make_host(Slow("another"), app=host.app)
    with ThreadPoolExecutor(8) as pool:
        ask = [pool.submit(patient.request, host.hostname, timeout=PATIENCE) for _ in range(8)]
        wait_until(lambda: host.upstream.requests, description="the host's work")
        time.sleep(WAIT * 1.2)
        patient.freeze()
        time.sleep(3 * SILENCE)
        patient.thaw()
        bodies = [answer.result().body for answer in ask]
    assert bodies.count(b"") == len(host.upstream.requests)


# ---- frozen ----


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
def test_a_frozen_host_costs_a_read_little(
    patient: Gateway, make_host: MakeHost, method: str
) -> None:
    """5.1: the read is retried on the next host even though it was sent, as are all
    waiting reads.
    """
    script = Slow("frozen")
    host = make_host(script)
    other = make_host(Slow("other"), app=host.app)
    while not host.upstream.requests:
        patient.request(host.hostname)
    script.freeze(host)
    with ThreadPoolExecutor(20) as pool:
        ask = [pool.submit(patient.request, host.hostname, "/r", method) for _ in range(20)]
        assert {answer.result().status for answer in ask} == {200}
    assert arrived(host, "/r") > 0
    assert arrived(other, "/r") == 20
    # From now on, the frozen host gets no requests.
    wait_until(lambda: patient.state(host.host_id) == "unhealthy", description="status tells it")
    seen = arrived(host, "/w")
    assert {patient.request(host.hostname, "/w", "POST").status for _ in range(20)} == {200}
    assert arrived(host, "/w") == seen
    script.thaw(host)


def test_a_write_stays_where_it_was_sent(patient: Gateway, make_host: MakeHost) -> None:
    """5.1: a write is never sent twice, and a host that resumes can still answer it."""
    script = Slow("frozen")
    host = make_host(script)
    other = make_host(Slow("other"), app=host.app)
    script.freeze(host)
    with ThreadPoolExecutor(20) as pool:
        ask = [
            pool.submit(patient.request, host.hostname, "/w", "POST", timeout=60) for _ in range(20)
        ]
        wait_until(lambda: arrived(host, "/w") + arrived(other, "/w") == 20)
        time.sleep(2 * (WAIT + SILENCE))
        script.thaw(host)
        assert {answer.result().status for answer in ask} == {200}
    assert arrived(host, "/w") + arrived(other, "/w") == 20


def test_an_owner_whose_hosts_are_all_frozen(three: Wired) -> None:
    """5.1: the owner's gateway detects both frozen hosts at once, and the sender fails over."""
    app = three.app("c2")
    scripts = [Slow("c2"), Slow("c2")]
    hosts = [three.host("c2", app, script) for script in scripts]
    three.hosts_of(app, "c1")
    for at in ("c1", "c2"):
        three.ask(at, app)
    for script, host in zip(scripts, hosts, strict=True):
        script.freeze(host)
    for at in ("c1", "c2"):
        answer = three.ask(at, app, f"/r/{at}", timeout=PATIENCE)
        assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
    for script, host in zip(scripts, hosts, strict=True):
        script.thaw(host)


def test_a_frozen_gateway_of_the_owner(three: Wired) -> None:
    """5.1: a read fails over once the gateway is known to be unresponsive. A write waits and runs
    once.
    """
    app = three.app("c2")
    hosts = three.hosts_of(app)
    for _ in range(2):
        assert three.ask("c1", app, "/warm", "POST").status == 200
    three.gateways["c2"].freeze()
    try:
        with ThreadPoolExecutor(2) as pool:
            write = began(pool, three, "c1", app, "/w", "POST")
            answer = three.ask("c1", app, "/r", timeout=PATIENCE)
            assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
            three.gateways["c2"].thaw()
            assert write.result().status in (200, 504)
    finally:
        three.gateways["c2"].thaw()
    assert [arrived(hosts[one], "/w") for one in ("c1", "c3")] == [0, 0]
    assert arrived(hosts["c2"], "/w") <= 1


def test_another_gateway_of_the_owner_has_what_a_frozen_one_had(three: Wired) -> None:
    """5.1, 4.2: a cluster is reachable as long as one of its gateways responds."""
    app = three.app("c2")
    hosts = three.hosts_of(app)
    port = free_port()
    second = three.start("c2", port)
    three.urls["c2"].append(f"http://127.0.0.1:{port}")
    three.follow()
    for _ in range(20):
        assert three.ask("c1", app, "/warm").status == 200
    second.freeze()
    try:
        with ThreadPoolExecutor(20) as pool:
            answers = [began(pool, three, "c1", app, "/r") for _ in range(20)]
            assert {one.result().header("x-failover-cluster") for one in answers} == {""}
    finally:
        second.thaw()
        three.urls["c2"].pop()
        three.follow()
    assert arrived(hosts["c2"], "/r") >= 20


# ---- per-app timeouts ----


def test_an_apps_own_deadlines(cluster: Cluster, gateway: Gateway, make_host: MakeHost) -> None:
    """5.1: an app's response header and idle timeouts may be longer or shorter than
    the defaults.
    """
    apps = {name: cluster.new_app(name) for name in ("usual", "patient", "hasty", "stalling")}
    policies = {apps["patient"]: {"head": 60}, apps["hasty"]: {"head": 1}}
    policies[apps["stalling"]] = {"gap": 1}
    made = PolicyGateway(cluster, policies, {"timeouts": {"response_headers": 3.0}})
    cluster.gateways.append(made.start())
    hosts = {name: make_host(Slow(name, 5.0), apps[name]) for name in ("usual", "patient", "hasty")}

    def stall(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nab")
        connection.ended(30)
        raise EOFError

    hosts["stalling"] = make_host(each(stall), apps["stalling"])

    def ask(name: str) -> tuple[int, float]:
        begun = time.monotonic()
        answer = made.request(hosts[name].hostname, timeout=50)
        return answer.status if answer.complete else 0, time.monotonic() - begun

    try:
        with ThreadPoolExecutor(4) as pool:
            found = dict(zip(hosts, pool.map(ask, hosts), strict=True))
    finally:
        made.stop()
    assert {name: status for name, (status, _) in found.items()} == {
        **{"usual": 504, "patient": 200, "hasty": 504},
        "stalling": 0,
    }
    assert found["hasty"][1] < found["usual"][1] < found["patient"][1]
    assert found["stalling"][1] < 40
