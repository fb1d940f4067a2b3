"""Fair sharing of a host's or peer's connections between apps and client addresses."""

import json
import select
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from smartgw.transport.upstream.fair_queue import FairQueue, Shares
from tests.support.apps.upstreams import Connection, Request, Script, per_request
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT

POOL_SIZE = 40
SMALL_POOL_SETTINGS = {"upstream": {"max_connections_per_host": POOL_SIZE}}


class QueuedRequest:
    """A queued request, which also stands in for the connection that it acquires."""

    def __init__(self, app_id: str) -> None:
        self.tenant = app_id.rpartition("/")[0]
        self.app_id = app_id


class Pool:
    """A connection pool with a wait queue, simulated without sockets."""

    def __init__(self, size: int) -> None:
        self.places = size
        self.queue: FairQueue[QueuedRequest] = FairQueue()
        self.shares: Shares[QueuedRequest] = Shares()
        self.in_use: list[QueuedRequest] = []

    @property
    def held(self) -> Counter[str]:
        return Counter(request.app_id for request in self.in_use)

    def submit(self, app: str) -> None:
        """Add a request for the app."""
        self.queue.add(QueuedRequest(app))
        self.serve()

    def complete(self, app: str) -> None:
        """Complete the app's oldest request."""
        request = next(request for request in self.in_use if request.app_id == app)
        self.in_use.remove(request)
        self.shares.release(request)
        self.serve()

    def free(self) -> int:
        return self.places - len(self.in_use)

    def serve(self) -> None:
        """Assign one connection if an eligible request is waiting."""
        request = self.queue.first(self.shares, self.free())
        if request is not None:
            self.queue.take(request)
            if 2 * len(self.in_use) >= self.places:
                self.shares.assign(request, request.tenant, request.app_id)
            self.in_use.append(request)


def test_single_app_cannot_take_all_connections() -> None:
    """A single app can use nearly all connections, yet another app is served immediately."""
    pool = Pool(512)
    for _ in range(2_000):
        pool.submit("greedy")
    assert 470 < pool.held["greedy"] < 500
    for _ in range(2_000):
        pool.complete("greedy")
        pool.submit("greedy")
    assert 470 < pool.held["greedy"] < 500
    for app in ("shop", "blog", "chat"):
        pool.submit(app)
    assert [pool.held[app] for app in ("shop", "blog", "chat")] == [1, 1, 1]


def test_apps_take_turns() -> None:
    """Waiting apps are served round-robin, regardless of how many requests each has queued."""
    pool = Pool(1)
    for app in "aaaaaabbbc":
        pool.submit(app)
    served = ""
    while pool.in_use:
        (holder,) = pool.held
        served += holder
        pool.complete(holder)
    assert served == "aabcababaa"


def test_tenants_take_turns() -> None:
    """A tenant does not get a larger share by having more apps."""
    pool = Pool(1)
    for app in [*(f"a/{number}" for number in range(6)), "b/0", "b/0"]:
        pool.submit(app)
    served = ""
    while pool.in_use:
        served += pool.in_use[0].tenant
        pool.complete(pool.in_use[0].app_id)
    assert served == "aababaaa"


def test_tenant_with_many_apps_cannot_take_all_connections() -> None:
    """A tenant with many apps cannot delay another tenant's requests."""
    pool = Pool(512)
    for number in range(2_000):
        pool.submit(f"noisy/{number}")
    for _ in range(5):
        pool.submit("quiet/shop")
    assert pool.held["quiet/shop"] == 5


@given(st.integers(1, 60), st.lists(st.sampled_from("abcABC"), max_size=300))
def test_pool_accounting_stays_consistent(size: int, steps: list[str]) -> None:
    """The pool never exceeds its size, and few connections stay idle while requests wait."""
    pool = Pool(size)
    for step in steps:
        if step.islower():
            pool.submit(step)
        elif pool.held[step.lower()]:
            pool.complete(step.lower())
        assert len(pool.in_use) <= size
        if pool.queue:
            assert pool.free() <= size // 16 + 1
    while pool.in_use:
        pool.complete(pool.in_use[0].app_id)
    assert not pool.queue
    assert not pool.shares.apps


@contextmanager
def saturate_app(gateway: Gateway, app: str, release: threading.Event) -> Iterator[None]:
    """Send a slow app more requests than there are connections, and check that all succeed."""

    def in_flight() -> object:
        return json.loads(gateway.internal("/api/v3/status")[1])["traffic"]["in_flight"]

    count = 2 * POOL_SIZE
    with ThreadPoolExecutor(count) as pool:
        answers = [pool.submit(gateway.request, f"{app}.{BASE_DOMAIN}") for _ in range(count)]
        try:
            wait_until(lambda: in_flight() == count, description="all of them under way")
            yield
        finally:
            release.set()
        assert {answer.result().status for answer in answers} == {200}


def two_app_script(slow: str, release: threading.Event) -> Script:
    """Serve two apps: one responds immediately, and the other waits until `release` is set."""

    def answer(connection: Connection, request: Request) -> None:
        if request.header("host").startswith(f"{slow}."):
            release.wait(WAIT_TIMEOUT)
        connection.reply()

    return per_request(answer)


def test_slow_app_does_not_exhaust_host_connections(cluster: Cluster) -> None:
    """A slow app cannot take all connections to a host that serves two apps."""
    release, apps = threading.Event(), [cluster.new_app(), cluster.new_app()]
    gateway = cluster.gateway(SMALL_POOL_SETTINGS)
    host = cluster.host(two_app_script(apps[0], release), apps)
    try:
        with saturate_app(gateway, apps[0], release):
            assert gateway.request(f"{apps[1]}.{BASE_DOMAIN}", timeout=5).status == 200
    finally:
        host.stop()
        gateway.stop()


def test_slow_app_does_not_exhaust_peer_connections(tmp_path: Path) -> None:
    """A slow app cannot take all peer connections from another app or its writes."""
    release = threading.Event()
    with Federation(tmp_path, ("c1", "c2"), settings=SMALL_POOL_SETTINGS) as clusters:
        slow, other = clusters.app("c2"), clusters.app("c2")
        clusters.host("c2", slow, two_app_script(slow, release))
        clusters.host("c2", other)
        gateway = clusters.gateways["c1"]
        with saturate_app(gateway, slow, release):
            hostname = clusters.hostname(other)
            assert gateway.request(hostname, "/", "POST", body=b"x", timeout=5).status == 200


def test_slow_uploads_give_way_to_another_address(cluster: Cluster) -> None:
    """The largest holder loses an upload, and the status names it. A lone upload finishes."""
    app = cluster.new_app()
    hostname = f"{app}.{BASE_DOMAIN}"
    gateway = cluster.gateway(SMALL_POOL_SETTINGS)

    def answer_after_body(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply()

    host = cluster.host(per_request(answer_after_body), [app])
    head = f"POST / HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: 2\r\n\r\na".encode()

    def status() -> str:
        return str(gateway.problems().get("limit_reached"))

    def failed_requests() -> str:
        return str(gateway.internal("/api/v3/requests?reason=overloaded")[1])

    with ExitStack() as stack:
        stack.callback(gateway.stop)
        stack.callback(host.stop)

        def begin_upload(source: str) -> socket.socket:
            sock = socket.create_connection(("127.0.0.1", gateway.port), WAIT_TIMEOUT, (source, 0))
            stack.enter_context(sock).sendall(head)
            return sock

        wait_until(lambda: gateway.request(hostname).status == 200, description="the host")
        lone = begin_upload("127.0.0.3")
        slow = [begin_upload("127.0.0.2") for _ in range(POOL_SIZE + 10)]
        wait_until(lambda: "one client: 127.0.0.2" in status(), timeout=20, description=status)
        assert "Add hosts" not in status()
        assert not select.select(slow, [], [], 0)[0]

        assert gateway.request(hostname).status == 200
        evicted = select.select(slow, [], [], WAIT_TIMEOUT)[0][0].recv(65_536)
        assert evicted.startswith(b"HTTP/1.1 503")
        assert b"X-Smartgw-Request-Sent: partial" in evicted
        wait_until(lambda: "Cause: limit client_share reached" in failed_requests())
        lone.sendall(b"b")
        assert lone.recv(65_536).startswith(b"HTTP/1.1 200")
