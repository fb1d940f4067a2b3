"""Tests for which request gets a connection when the process is at its connection limit."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.base.capacity import CapacityLimit
from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.snapshot import HostEntry
from smartgw.settings.gateway import Settings
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.peer_pool import PeerPools
from smartgw.transport.upstream.pool import ExchangePool
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.ownership.clusters import GatewayAddress, parse
from smartgw_hosts.servers import stop_listening
from tests.support.clients.raw_peer import cluster_key, entry, list_text
from tests.support.gateways.gateway import identity_of
from tests.support.hosts.challenges import without_challenges as without_challenges
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

pytestmark = pytest.mark.usefixtures("without_challenges")

SETTINGS = {
    "cluster": "c1",
    "base_domains": ["smart-app.example"],
    "host_networks": ["127.0.0.0/8"],
}


class WaitingRequest:
    """A waiting request. `connection` resolves to the connection that it gets."""

    tenant = ""
    client = "192.0.2.1"
    app_id, request = "app", SimpleNamespace(method=b"POST")

    def __init__(self) -> None:
        self.connection: asyncio.Future[UpstreamConnection] = (
            asyncio.get_running_loop().create_future()
        )


class Handler:
    """A connection handler that discards failed requests."""

    def __init__(self, pools: Pools) -> None:
        self.pools = pools
        self.flush_queue = FlushQueue(pools.loop)
        names = (
            "upstream_connections",
            "upstream_connections_total",
            "upstream_connection_failures",
        )
        self.counters = SimpleNamespace(**dict.fromkeys(names, 0), peer_connections_opened=0)
        self.counters.capacity_delayed = dict.fromkeys(CapacityLimit, 0)

    def stream_ready(self, exchange: WaitingRequest, connection: UpstreamConnection) -> None:
        exchange.connection.set_result(connection)

    def attempt_failed(self, exchange: WaitingRequest, reason: object, **_: object) -> None:
        exchange.connection.cancel()


class PoolHarness:
    """Pools for hosts and peers that share one listener and one overall connection limit."""

    def __init__(self, port: int) -> None:
        loop = asyncio.get_running_loop()
        settings = Settings.model_validate(SETTINGS)
        self.port = port
        self.pools = Pools(settings, loop, DeadlineChecker(loop, 1.0), HeadLimits(), lambda _: None)
        handler: Any = Handler(self.pools)
        self.pools.handler = handler
        dialer: Any = self.pools.dialer
        dialer.dial_gateway = self._dial_gateway
        self.links = PeerPools(self.pools)

    async def _dial_gateway(self, gateway: GatewayAddress, *_: object) -> UpstreamConnection:
        address, key = f"http://{gateway.host}:{gateway.port}", identity_of("gateway").public_key
        return await self.pools.dialer.dial("gateway", address, key)

    def host(self, name: str, port: int | None = None) -> ExchangePool:
        address = f"http://127.0.0.1:{port or self.port}"
        return self.pools.pool_for(HostEntry(name, address, identity_of(name).public_key, 1))

    def peer(self, name: str) -> ExchangePool:
        own, gateway = entry("c1", "http://127.0.0.1:1"), f"http://127.0.0.1:{self.port}"
        clusters = parse(list_text(own, entry(name, gateway)))
        peers = {name: (cluster_key(name).public_key,)}
        ring = Keyring("c1", (cluster_key("c1"),), peers)
        self.links.update(ClusterView(Mode.FRESH, "c1", clusters, peers), ring)
        pool = self.links.get(name)
        assert pool is not None
        return pool

    def enqueue(self, pool: ExchangePool) -> WaitingRequest:
        """Add a request to a pool."""
        exchange: Any = WaitingRequest()
        pool.outstanding += 1
        connection = pool.acquire(exchange)
        if connection is not None:
            exchange.connection.set_result(connection)
        return exchange  # type: ignore[no-any-return]

    async def hold(self, pool: ExchangePool) -> UpstreamConnection:
        """Return a connection that stays busy from now on."""
        return await asyncio.wait_for(self.enqueue(pool).connection, WAIT_TIMEOUT)


@asynccontextmanager
async def pool_harness(limit: int) -> AsyncIterator[PoolHarness]:
    serving: list[asyncio.Task[None] | None] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving.append(asyncio.current_task())
        with suppress(ConnectionError):
            await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    harness = PoolHarness(server.sockets[0].getsockname()[1])
    harness.pools.set_max_connections(limit)
    try:
        yield harness
    finally:
        harness.links.close()
        await harness.pools.close()
        await stop_listening(server)
        await server.wait_closed()
        await asyncio.gather(*(task for task in serving if task is not None))


def _make_idle(harness: PoolHarness, connection: UpstreamConnection) -> None:
    assert connection.owner is not None
    connection.owner.release(connection)


def _close(harness: PoolHarness, connection: UpstreamConnection) -> None:
    connection.close()


def _close_tunnel(harness: PoolHarness, connection: UpstreamConnection) -> None:
    transport, _ = connection.take_over(asyncio.Protocol())
    transport.abort()
    connection.transport_closed()


def _raise_limit(harness: PoolHarness, connection: UpstreamConnection) -> None:
    harness.pools.set_max_connections(3)


@pytest.mark.parametrize("free", [_make_idle, _close, _close_tunnel, _raise_limit])
@pytest.mark.parametrize("own", [PoolHarness.host, PoolHarness.peer])
@pytest.mark.parametrize("other", [PoolHarness.host, PoolHarness.peer])
async def test_a_freed_slot_goes_to_a_waiting_request_in_any_pool(
    other: Callable[[PoolHarness, str], ExchangePool],
    own: Callable[[PoolHarness, str], ExchangePool],
    free: Callable[[PoolHarness, UpstreamConnection], None],
) -> None:
    """A waiting request does not depend on a stream in its own pool ending."""
    async with pool_harness(2) as harness:
        pool = own(harness, "c2")
        await harness.hold(pool)
        busy = await harness.hold(
            other(harness, "c2" if own is other is PoolHarness.peer else "c3")
        )
        waiter = harness.enqueue(pool)
        await asyncio.sleep(0.01)
        assert not waiter.connection.done()
        free(harness, busy)
        await asyncio.wait_for(waiter.connection, WAIT_TIMEOUT)


async def test_a_failed_dial_frees_its_slot_for_a_waiting_request() -> None:
    """A connection attempt holds a slot until it fails."""
    async with pool_harness(2) as harness:
        pool = harness.host("a")
        await harness.hold(pool)
        failing_request = harness.enqueue(harness.host("b", free_port()))
        waiter = harness.enqueue(pool)
        assert not harness.pools.make_room()
        await asyncio.wait_for(waiter.connection, WAIT_TIMEOUT)
        assert failing_request.connection.cancelled()


async def test_slots_are_granted_in_order() -> None:
    """The longest-waiting pool goes first, one slot at a time, skipping canceled requests."""
    async with pool_harness(3) as harness:
        pool_a, pool_b, abandoned_pool = harness.host("a"), harness.host("b"), harness.host("c")
        for pool in (pool_a, pool_b, abandoned_pool):
            await harness.hold(pool)
        canceled: Any = harness.enqueue(abandoned_pool)
        first, second, third = (
            harness.enqueue(pool_a),
            harness.enqueue(pool_a),
            harness.enqueue(pool_b),
        )
        abandoned_pool.done(canceled)
        for number, waiter in enumerate((first, third, second), 4):
            harness.pools.set_max_connections(number)
            await asyncio.wait_for(waiter.connection, WAIT_TIMEOUT)
            assert harness.pools.handler.counters.upstream_connections == number
        assert not canceled.connection.done()
        assert not harness.pools.blocked_pools


async def test_a_reload_applies_to_existing_hosts() -> None:
    """The per-host connection limit follows the settings, even for a host in use."""
    async with pool_harness(9) as harness:
        host = harness.host("one")
        await harness.hold(host)
        waiting = []
        for limit in (1, 2):
            upstream = {"max_connections_per_host": limit}
            harness.pools.configure(Settings.model_validate(SETTINGS | {"upstream": upstream}))
            waiting.append(harness.enqueue(host))
            assert bool(host.endpoints[0].dialing) is (limit == 2)
        await asyncio.wait_for(waiting[0].connection, WAIT_TIMEOUT)


async def test_hosts_that_are_gone_are_forgotten() -> None:
    """The bookkeeping for idle connections is removed along with their host."""
    async with pool_harness(3) as harness:
        _make_idle(harness, await harness.hold(harness.host("a")))
        assert harness.pools.with_idle
        harness.pools.update_host("a", None, abort=False)
        assert not harness.pools.with_idle
