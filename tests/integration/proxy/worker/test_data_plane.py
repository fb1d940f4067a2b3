"""Tests for an in-process data plane: host churn, and per-request and per-client limits."""

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from smartgw.features.apps.records import App, RulesHead, app_key, register
from smartgw.proxy.worker.channel import Ack, Message, Signal
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.main import Worker
from smartgw.proxy.worker.topics import APPLIED_BARRIER
from smartgw.routing.table import HostUpdate
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import Record, encode, key_of
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw_hosts.servers import stop_listening
from tests.support.gateways.gateway import identity_of
from tests.support.hosts.challenges import without_challenges as without_challenges
from tests.support.in_process.local_plane import data_plane, register_apps
from tests.support.in_process.workers import InProcessPlane
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

pytestmark = pytest.mark.usefixtures("without_challenges")

if TYPE_CHECKING:
    from smartgw.proxy.worker.channel import Channel

HOSTNAME = "shop.apps.test"
KEY = identity_of("any").public_key


def update(host_id: str, address: str, **changes: Any) -> HostUpdate:
    """Build an update for a host of the app `shop`."""
    values: dict[str, Any] = {"apps": ("shop",), "weight": 100, "routed": True, **changes}
    return HostUpdate(host_id=host_id, address=address, key=KEY, **values)


class Rig:
    """A data plane on a free port, and one unverified host that listens on all of 127.0.0.0/8.

    The host responds only while `released` is set.
    """

    def __init__(self, traffic: InProcessPlane, port: int) -> None:
        self.traffic = traffic
        self.port = port
        self.released = asyncio.Event()
        self.released.set()
        self.started_count = 0
        self._served: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        register_apps(self.traffic, *ConfigState().with_change({app_key("shop"): App("shop")}))
        self.traffic.set_complete(True)
        await self.traffic.serve()
        self._server = await asyncio.start_server(self._serving, "0.0.0.0", 0)
        self.host_port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        self.released.set()
        await self.traffic.close()
        await stop_listening(self._server)
        await asyncio.gather(*self._served)

    async def apply(self, updates: list[HostUpdate], removed: Sequence[str] = ()) -> None:
        """Publish hosts, and wait until the worker has received them."""
        self.traffic.apply(updates, removed)
        await self.traffic.wait_applied()

    def address(self, number: int) -> str:
        """Return one of the host's many loopback addresses."""
        return f"http://127.0.{number // 200}.{number % 200 + 1}:{self.host_port}"

    async def request(self) -> int:
        """Send a request and return its status, or 0 if the connection was aborted."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            writer.write(f"GET / HTTP/1.1\r\nHost: {HOSTNAME}\r\n\r\n".encode())
            line = await reader.readline()
            return int(line.split()[1]) if line else 0
        finally:
            await close(writer)

    def _serving(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._served.append(asyncio.create_task(self._serve(reader, writer)))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while await reader.readuntil(b"\r\n\r\n"):
                self.started_count += 1
                await self.released.wait()
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        await close(writer)


async def close(writer: asyncio.StreamWriter) -> None:
    """Close a connection and wait until it is closed."""
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


async def until(condition: Callable[[], object]) -> None:
    """Wait until a condition holds."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    """Yield a running rig without any hosts."""
    listening = socket.create_server(("127.0.0.1", 0))
    settings = Settings.model_validate(
        {
            "cluster": "c1",
            "base_domains": ["apps.test"],
            "host_networks": ["127.0.0.0/8"],
            "nats": {"servers": ["nats://127.0.0.1:1"]},
            "upstream": {"restart_timeout": 0},
            "limits": {"connections_per_address": 2},
            "log": {"access": "off"},
        }
    )
    traffic = data_plane(settings, listening)
    test_rig = Rig(traffic, listening.getsockname()[1])
    await test_rig.start()
    yield test_rig
    await test_rig.stop()
    listening.close()


def pool_counts(rig: Rig) -> tuple[int, int]:
    """Return the number of connection pools and of the table entries that refer to them."""
    pools = rig.traffic.worker.pools
    return sum(map(len, pools._by_host.values())), len(pools._by_entry)


async def test_a_reader_lets_the_worker_catch_up_once(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw.control.workers.data_plane.CATCH_UP_SECONDS", WAIT_TIMEOUT)
    rig.traffic.apply([update("one", rig.address(0))], ())
    await rig.traffic.catch_up()
    assert rig.traffic.worker.routes.table.entry("one") is not None
    with pytest.raises(StopIteration):  # it returns without suspending
        rig.traffic.catch_up().send(None)


async def test_a_reader_does_not_wait_for_a_stuck_worker(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw.control.workers.slot.Feed.acknowledge", lambda *_: None)
    rig.traffic.apply([update("one", rig.address(0))], ())
    async with asyncio.timeout(WAIT_TIMEOUT):
        await rig.traffic.catch_up()
    assert not rig.traffic.delivered(APPLIED_BARRIER)()


async def test_a_tunnel_can_wait_until_its_worker_knows_all_hosts(rig: Rig) -> None:
    await rig.apply([update("one", rig.address(0))])
    rig.traffic.apply([], ["one"])
    await rig.traffic.wait_for_hosts(rig.traffic.replica_ids[0])
    assert rig.traffic.worker.routes.table.entry("one") is None


async def test_a_host_that_moves_leaves_nothing_behind(rig: Rig) -> None:
    """After 100 address changes with requests in flight, only one pool remains."""
    for number in range(100):
        rig.released.clear()
        await rig.apply([update("h", rig.address(number))], ())
        answer = asyncio.create_task(rig.request())
        await until(lambda number=number: rig.started_count > number)  # type: ignore[misc]
        await rig.apply([update("h", rig.address(number + 1))], ())
        rig.released.set()
        assert await answer == 200
    await until(lambda: pool_counts(rig)[0] <= 1)
    assert await rig.request() == 200
    assert pool_counts(rig) == (1, 1)
    assert rig.traffic.worker.counters.upstream_connections <= 2


async def test_a_new_process_at_the_same_address_gets_new_connections(rig: Rig) -> None:
    """The earlier process finishes its request, and gets no more on that connection."""
    rig.released.clear()
    await rig.apply([update("h", rig.address(0), boot=1)], ())
    answer = asyncio.create_task(rig.request())
    await until(lambda: rig.started_count)
    await rig.apply([update("h", rig.address(0), boot=2)], ())
    rig.released.set()
    assert await answer == 200
    await until(rig._served[0].done)
    assert await rig.request() == 200


async def test_a_change_of_weight_keeps_the_connections(rig: Rig) -> None:
    """A weight change neither closes nor opens a connection."""
    for weight in range(1, 50):
        await rig.apply([update("h", rig.address(0), weight=weight)], ())
        assert await rig.request() == 200
    assert rig.traffic.worker.counters.upstream_connections_total == 1
    assert pool_counts(rig) == (1, 1)


@pytest.mark.parametrize("forgotten", [False, True])
async def test_connections_to_a_revoked_host_are_aborted(rig: Rig, forgotten: bool) -> None:
    """Revoking an enrollment aborts the host's requests, even after it left the table."""
    await rig.apply([update("h", rig.address(0))], ())
    rig.released.clear()
    answer = asyncio.create_task(rig.request())
    await until(lambda: rig.started_count == 1)
    await rig.apply([update("h", rig.address(0), routed=False)], ())
    await asyncio.sleep(0.02)
    assert not answer.done()
    if forgotten:
        await rig.apply([], ["h"])
    else:
        await rig.apply([update("h", rig.address(0), routed=False, cut=True)], ())
    assert await answer == 502
    await until(lambda: rig.traffic.worker.counters.upstream_connections == 0)
    assert pool_counts(rig) == (0, 0)


async def test_four_hundred_hosts_that_cannot_be_reached(rig: Rig) -> None:
    """A request tries at most four hosts and then fails cleanly."""
    port = free_port()
    hosts = [update(f"h{n}", f"http://127.0.1.{n % 250 + 1}:{port}") for n in range(400)]
    await rig.apply(hosts, ())
    for number in range(1, 60):
        assert await rig.request() in (502, 503)
        assert rig.traffic.worker.counters.upstream_attempt_failures == 4 * number
    assert rig.traffic.worker.counters.requests_in_flight == 0


async def test_an_ipv6_network_counts_as_one_client(rig: Rig) -> None:
    """The per-address connection limit applies to an entire IPv6 /64."""

    listening = rig.traffic.worker.listeners.server

    def client(peer: str) -> Http1Downstream:
        return Http1Downstream(listening, b"http", peer)

    same_network = [client(f"2001:db8:0:1:{n:x}::{n:x}") for n in range(1, 4)]
    assert [listening.admit(connection) for connection in same_network] == [True, True, False]
    assert listening.admit(client("2001:db8:0:2::1"))
    assert listening.admit(client("192.0.2.1"))
    listening.remove(same_network[0])
    assert listening.admit(same_network[2])
    listening.abort_all = lambda: None  # type: ignore[method-assign]  # these clients have no transport


@pytest.mark.extended
async def test_many_registered_apps_are_one_change(rig: Rig) -> None:
    """Apps that are being applied are not reported as unknown, and a burst is one swap."""
    apps = [register(app_id=f"app-{n}", hostnames=[f"{n}.example"]) for n in range(5000)]
    apps.append(register(app_id="shop", state="suspended"))
    draft = Draft(ConfigState())
    for revision, app in enumerate(apps, 1):
        draft.apply_entry(KeyValueEntry(key_of(app), encode(app), revision, 0.0))
    state, diff = draft.build(len(apps), "b")
    assert await rig.request() == 503  # no_upstream
    rig.traffic.set_complete(False)
    await rig.traffic.wait_applied()
    register_apps(rig.traffic, state, diff)
    rig.traffic.set_complete(True)
    await until(lambda: not rig.traffic.worker.routes.snapshot.complete)
    await until(lambda: rig.traffic.worker.routes.snapshot.complete)
    route = rig.traffic.worker.routes.snapshot.lookup(b"4711.example")
    assert route is not None
    assert (route.app_id, route.hosts) == ("app-4711", ())
    assert await rig.request() == 503  # app_suspended
    assert rig.traffic.worker.routes.snapshot.lookup(
        b"shop.apps.test"
    ) is rig.traffic.worker.routes.snapshot.app("shop")
    register_apps(rig.traffic, ConfigState(), diff)
    await until(lambda: len(rig.traffic.worker.routes.snapshot.apps) == 0)


async def test_requests_are_served_while_hosts_add_many_apps(rig: Rig) -> None:
    """A request is served and a host is revoked before the table has all apps."""
    await rig.apply([update("h", rig.address(0))], ())
    apps = tuple(f"app-{number}" for number in range(1000))
    register_apps(rig.traffic, *ConfigState().with_change({app_key(apps[0]): App(apps[0])}))
    await until(lambda: rig.traffic.settled)
    await rig.apply([update(f"h{n}", rig.address(1), apps=apps) for n in range(200)], ())
    assert await rig.request() == 200
    rig.released.clear()
    answer = asyncio.create_task(rig.request())
    await until(lambda: rig.started_count == 2)
    await rig.apply([update("h", rig.address(0), routed=False, cut=True)], ())
    assert (await answer, await rig.request()) == (502, 503)
    routes = rig.traffic.worker.routes
    await until(
        lambda: any(app.app_id in apps and app.hosts for app in routes.snapshot.apps.values())
    )
    assert routes.table.filling


async def test_requests_are_served_while_long_rules_are_compiled(rig: Rig) -> None:
    """Compiling an app's rules can take up to a second and blocks no request."""
    routes = [{"name": f"r{n}", "match": [{"path": f"/{n}"}]} for n in range(700)]
    rules = RulesHead("shop", json.dumps({"routes": routes}).encode())
    draft = Draft(ConfigState())
    records: list[Record] = [register(app_id="shop"), rules]
    for revision, record in enumerate(records, 1):
        draft.apply_entry(KeyValueEntry(key_of(record), encode(record), revision, 0.0))
    state, diff = draft.build(2, "b")
    register_apps(rig.traffic, state, diff)
    assert not rig.traffic.settled
    await rig.traffic.wait_applied()
    assert await rig.request() == 404  # no_route


async def test_a_new_worker_applies_changes_while_its_table_fills(rig: Rig) -> None:
    """The worker acknowledges changes at once and never routes to a revoked host."""
    worker, sent = Worker(()), list[Message]()
    worker._plane = rig.traffic.worker
    worker._channel = cast("Channel", SimpleNamespace(send=sent.append))
    await rig.apply([update("h", rig.address(0), apps=tuple(map(str, range(200))))], ())
    barrier = Ack(APPLIED_BARRIER.name, 1)
    await worker._handle(Signal.ACCEPT)
    await worker._handle(barrier)
    await worker._handle(DrainStep.RETIRE)
    assert sent == [barrier, Signal.STARTED]
    assert not rig.traffic.worker.routes.table.filling
