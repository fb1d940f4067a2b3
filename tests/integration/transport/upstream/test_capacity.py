"""Tests for which request gets a connection when the process is at its connection limit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.base.capacity import CapacityLimit
from smartgw.base.settings.core import Settings
from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.snapshot import HostEntry
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.peer_pool import PeerPools
from smartgw.transport.upstream.pool import ExchangePool, Pools
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.ownership.clusters import Gateway, parse
from tests.support.gateway import identity_of
from tests.support.raw_peer import cluster_key, entry, list_text
from tests.support.servers import PATIENCE, free_port
from tests.support.tcp_servers import stop_listening

SETTINGS = {
    "cluster": "c1",
    "base_domains": ["smart-app.example"],
    "host_networks": ["127.0.0.0/8"],
    "upstream": {"verify": "periodic"},
    "enrollment": {"mode": "first-use"},
}


class Waiting:
    """A waiting request. `connection` resolves to the connection that it gets."""

    tenant = ""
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

    def stream_ready(self, exchange: Waiting, connection: UpstreamConnection) -> None:
        exchange.connection.set_result(connection)

    def attempt_failed(self, exchange: Waiting, reason: object, **_: object) -> None:
        exchange.connection.cancel()


class Room:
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

    async def _dial_gateway(self, gateway: Gateway, *_: object) -> UpstreamConnection:
        address, key = f"http://{gateway.host}:{gateway.port}", identity_of("gateway").public_key
        return await self.pools.dialer.dial("gateway", address, key, prove=False)

    def host(self, name: str, port: int | None = None) -> ExchangePool:
        address = f"http://127.0.0.1:{port or self.port}"
        return self.pools.pool_for(HostEntry(name, address, identity_of(name).public_key, 1))

    def peer(self, name: str) -> ExchangePool:
        own, gateway = entry("c1", "http://127.0.0.1:1"), f"http://127.0.0.1:{self.port}"
        clusters = parse(list_text(own, entry(name, gateway)))
        peers = {name: (cluster_key(name).public_key,)}
        ring = Keyring("c1", (cluster_key("c1"),), peers)
        self.links.update(ClusterView(Mode.FRESH, "c1", clusters, peers), ring)
        link = self.links.get(name)
        assert link is not None
        return link

    def ask(self, link: ExchangePool) -> Waiting:
        """Add a request to a pool."""
        exchange: Any = Waiting()
        link.outstanding += 1
        connection = link.acquire(exchange)
        if connection is not None:
            exchange.connection.set_result(connection)
        return exchange  # type: ignore[no-any-return]

    async def hold(self, link: ExchangePool) -> UpstreamConnection:
        """Return a connection that stays busy from now on."""
        return await asyncio.wait_for(self.ask(link).connection, PATIENCE)


@asynccontextmanager
async def room(most: int) -> AsyncIterator[Room]:
    serving: list[asyncio.Task[None] | None] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving.append(asyncio.current_task())
        with suppress(ConnectionError):
            await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    made = Room(server.sockets[0].getsockname()[1])
    made.pools.set_max_connections(most)
    try:
        yield made
    finally:
        made.links.close()
        await made.pools.close()
        await stop_listening(server)
        await server.wait_closed()
        await asyncio.gather(*(task for task in serving if task is not None))


def _idle(one: Room, connection: UpstreamConnection) -> None:
    assert connection.owner is not None
    connection.owner.release(connection)


def _ended(one: Room, connection: UpstreamConnection) -> None:
    connection.close()


def _tunnel_over(one: Room, connection: UpstreamConnection) -> None:
    transport, _ = connection.take_over(asyncio.Protocol())
    transport.abort()
    connection.transport_closed()


def _more_allowed(one: Room, connection: UpstreamConnection) -> None:
    one.pools.set_max_connections(3)


@pytest.mark.parametrize("free", [_idle, _ended, _tunnel_over, _more_allowed])
@pytest.mark.parametrize("own", [Room.host, Room.peer])
@pytest.mark.parametrize("other", [Room.host, Room.peer])
async def test_a_place_that_comes_free_anywhere_is_for_who_waits(
    other: Callable[[Room, str], ExchangePool],
    own: Callable[[Room, str], ExchangePool],
    free: Callable[[Room, UpstreamConnection], None],
) -> None:
    """3.11: a waiting request does not depend on a stream in its own pool ending."""
    async with room(2) as made:
        link = own(made, "c2")
        await made.hold(link)
        busy = await made.hold(other(made, "c2" if own is other is Room.peer else "c3"))
        waits = made.ask(link)
        await asyncio.sleep(0.01)
        assert not waits.connection.done()
        free(made, busy)
        await asyncio.wait_for(waits.connection, PATIENCE)


async def test_a_place_that_was_not_filled_is_for_who_waits() -> None:
    """3.11: a connection attempt holds a slot until it fails."""
    async with room(2) as made:
        link = made.host("a")
        await made.hold(link)
        fails = made.ask(made.host("b", free_port()))
        waits = made.ask(link)
        assert not made.pools.make_room()
        await asyncio.wait_for(waits.connection, PATIENCE)
        assert fails.connection.cancelled()


async def test_places_go_to_one_after_the_other() -> None:
    """3.11: the longest-waiting pool goes first, one slot at a time, skipping canceled requests."""
    async with room(3) as made:
        one, two, left = made.host("a"), made.host("b"), made.host("c")
        for link in (one, two, left):
            await made.hold(link)
        gone: Any = made.ask(left)
        first, second, third = made.ask(one), made.ask(one), made.ask(two)
        left.done(gone)
        for number, waits in enumerate((first, third, second), 4):
            made.pools.set_max_connections(number)
            await asyncio.wait_for(waits.connection, PATIENCE)
            assert made.pools.handler.counters.upstream_connections == number
        assert not gone.connection.done()
        assert not made.pools.blocked_pools


async def test_a_reload_reaches_hosts_that_are_known() -> None:
    """3.11: the per-host connection limit follows the settings, even for a host in use."""
    async with room(9) as here:
        host = here.host("one")
        await here.hold(host)
        waiting = []
        for most in (1, 2):
            upstream = {"verify": "periodic", "max_connections_per_host": most}
            here.pools.configure(Settings.model_validate(SETTINGS | {"upstream": upstream}))
            waiting.append(here.ask(host))
            assert bool(host.endpoints[0].dialing) is (most == 2)
        await asyncio.wait_for(waiting[0].connection, PATIENCE)


async def test_hosts_that_are_gone_are_forgotten() -> None:
    """1.9: the bookkeeping for idle connections is removed along with their host."""
    async with room(3) as made:
        _idle(made, await made.hold(made.host("a")))
        assert made.pools.with_idle
        made.pools.update_host("a", None, abort=False)
        assert not made.pools.with_idle
