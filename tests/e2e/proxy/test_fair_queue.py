"""Fair sharing of a host's or peer's connections between apps (3.7)."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from smartgw.transport.upstream.fair_queue import FairQueue, Shares
from tests.support.federation import Federation
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.servers import PATIENCE
from tests.support.upstreams import Connection, Request, Script, each

PLACES = 40
FEW = {"upstream": {"max_connections_per_host": PLACES}}


class Waiting:
    """A queued request, which also stands in for the connection that it acquires."""

    def __init__(self, app_id: str) -> None:
        self.tenant = app_id.rpartition("/")[0]
        self.app_id = app_id


class Pool:
    """A connection pool with a wait queue, simulated without sockets."""

    def __init__(self, places: int) -> None:
        self.places = places
        self.queue: FairQueue[Waiting] = FairQueue()
        self.shares: Shares[Waiting] = Shares()
        self.lent: list[Waiting] = []

    @property
    def held(self) -> Counter[str]:
        return Counter(one.app_id for one in self.lent)

    def ask(self, app: str) -> None:
        """Add a request for the app."""
        self.queue.add(Waiting(app))
        self.serve()

    def answer(self, app: str) -> None:
        """Complete the app's oldest request."""
        one = next(one for one in self.lent if one.app_id == app)
        self.lent.remove(one)
        self.shares.release(one)
        self.serve()

    def free(self) -> int:
        return self.places - len(self.lent)

    def serve(self) -> None:
        """Assign one connection if an eligible request is waiting."""
        one = self.queue.first(self.shares, self.free())
        if one is not None:
            self.queue.take(one)
            if 2 * len(self.lent) >= self.places:
                self.shares.assign(one, one.tenant, one.app_id)
            self.lent.append(one)


def test_one_app_leaves_some() -> None:
    """3.7: a single app can use nearly all connections, yet another app is served immediately."""
    pool = Pool(512)
    for _ in range(2_000):
        pool.ask("greedy")
    assert 470 < pool.held["greedy"] < 500
    for _ in range(2_000):
        pool.answer("greedy")
        pool.ask("greedy")
    assert 470 < pool.held["greedy"] < 500
    for app in ("shop", "blog", "chat"):
        pool.ask(app)
    assert [pool.held[app] for app in ("shop", "blog", "chat")] == [1, 1, 1]


def test_apps_take_turns() -> None:
    """3.7: waiting apps are served round-robin, regardless of how many requests each has queued."""
    pool = Pool(1)
    for app in "aaaaaabbbc":
        pool.ask(app)
    served = ""
    while pool.lent:
        (holder,) = pool.held
        served += holder
        pool.answer(holder)
    assert served == "aabcababaa"


def test_tenants_take_turns() -> None:
    """3.7: a tenant does not get a larger share by having more apps."""
    pool = Pool(1)
    for app in [*(f"a/{number}" for number in range(6)), "b/0", "b/0"]:
        pool.ask(app)
    served = ""
    while pool.lent:
        served += pool.lent[0].tenant
        pool.answer(pool.lent[0].app_id)
    assert served == "aababaaa"


def test_a_tenant_with_many_apps_leaves_connections() -> None:
    """3.7: another tenant is served immediately."""
    pool = Pool(512)
    for number in range(2_000):
        pool.ask(f"noisy/{number}")
    for _ in range(5):
        pool.ask("quiet/shop")
    assert pool.held["quiet/shop"] == 5


@given(st.integers(1, 60), st.lists(st.sampled_from("abcABC"), max_size=300))
def test_nothing_is_lost(places: int, steps: list[str]) -> None:
    """3.7: the pool never exceeds its size, and few connections stay idle while requests wait."""
    pool = Pool(places)
    for step in steps:
        if step.islower():
            pool.ask(step)
        elif pool.held[step.lower()]:
            pool.answer(step.lower())
        assert len(pool.lent) <= places
        if pool.queue:
            assert pool.free() <= places // 16 + 1
    while pool.lent:
        pool.answer(pool.lent[0].app_id)
    assert not pool.queue
    assert not pool.shares.apps


@contextmanager
def asked(gateway: Gateway, app: str, free: threading.Event) -> Iterator[None]:
    """Send a slow app more requests than there are connections, and check that all succeed."""

    def in_flight() -> object:
        return json.loads(gateway.internal("/api/v3/status")[1])["traffic"]["in_flight"]

    count = 2 * PLACES
    with ThreadPoolExecutor(count) as pool:
        answers = [pool.submit(gateway.request, f"{app}.{BASE_DOMAIN}") for _ in range(count)]
        try:
            wait_until(lambda: in_flight() == count, description="all of them under way")
            yield
        finally:
            free.set()
        assert {answer.result().status for answer in answers} == {200}


def behave(slow: str, free: threading.Event) -> Script:
    """Serve two apps: one responds immediately, and the other waits until `release` is set."""

    def answer(connection: Connection, request: Request) -> None:
        if request.one("host").startswith(f"{slow}."):
            free.wait(PATIENCE)
        connection.reply()

    return each(answer)


def test_a_slow_app_leaves_connections_to_its_host(cluster: Cluster) -> None:
    """3.7: one of two apps on a host has twice as many requests as the connection limit."""
    free, apps = threading.Event(), [cluster.new_app(), cluster.new_app()]
    gateway = cluster.gateway(FEW)
    host = cluster.host(behave(apps[0], free), apps)
    try:
        with asked(gateway, apps[0], free):
            assert gateway.request(f"{apps[1]}.{BASE_DOMAIN}", timeout=5).status == 200
    finally:
        host.stop()
        gateway.stop()


def test_a_slow_app_leaves_connections_to_its_cluster(tmp_path: Path) -> None:
    """3.7, 4.2: the same applies to two apps owned by another cluster, including their writes."""
    free = threading.Event()
    with Federation(tmp_path, ("c1", "c2"), settings=FEW) as clusters:
        slow, other = clusters.app("c2"), clusters.app("c2")
        clusters.host("c2", slow, behave(slow, free))
        clusters.host("c2", other)
        gateway = clusters.gateways["c1"]
        with asked(gateway, slow, free):
            hostname = clusters.hostname(other)
            assert gateway.request(hostname, "/", "POST", body=b"x", timeout=5).status == 200
