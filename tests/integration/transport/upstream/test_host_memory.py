"""What hosts can make a data plane hold, on real connections. Only the admission is simulated."""

import asyncio
import contextlib
import os
import socket
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.base.capacity import CapacityLimit
from smartgw.features.apps.records import register
from smartgw.features.hosts.data.extension import ADMIT
from smartgw.routing.table import HostUpdate
from smartgw.routing.tunnels import TUNNEL, AdmittedTunnel, HandshakeRequest
from smartgw.transport.upstream.tunnel_client import TunnelHttp2Client
from smartgw_hosts.protocol.challenge import ChallengeResponder
from tests.support.apps.upstreams import Upstream
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import identity_of, whole_gateway
from tests.support.hosts.http2_hosts import Http2HostConnection, http2_script
from tests.support.hosts.raw_tunnel_host import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RST_STREAM,
    RawTunnel,
    block,
    frame,
    response,
)
from tests.support.in_process.local_plane import LocalPlane, local_plane, until

LIMIT_MIB = 256


class Gateway:
    """A data plane whose process appears to have any size. Host `a-1` belongs to tenant `a`."""

    def __init__(self, local: LocalPlane, stack: contextlib.ExitStack) -> None:
        self.local = local
        self.plane = local.plane.worker
        self.used = 0
        self._stack = stack
        local.plane.handlers.handle(ADMIT, self._admit)

    async def _admit(self, request: HandshakeRequest) -> AdmittedTunnel:
        host_id, key = request.opening.claims.host_id, request.opening.description.key
        holder = f"tenant {host_id.partition('-')[0]}"
        return AdmittedTunnel(host_id, key, 1, 100, resets=0, http2=True, holder=holder)

    def connect(self, **options: Any) -> Downstream:
        return self._stack.enter_context(Downstream(("127.0.0.1", self.local.port), **options))

    async def open_tunnel(self, host_id: str, **options: Any) -> RawTunnel:
        return await asyncio.to_thread(RawTunnel, self.connect(**options), host_id, ("app",))

    async def open_tunnels(self, host_ids: list[str]) -> list[RawTunnel]:
        return await asyncio.gather(*map(self.open_tunnel, host_ids))

    async def route_to(self, host_id: str, address: str = TUNNEL) -> None:
        key = identity_of(host_id).public_key
        host = HostUpdate(host_id, address, key, ("app",), 100, routed=True, http2=True)
        self.local.plane.apply([host], [])
        await self.local.apply([register(app_id="app")])

    def tunnels_of(self, host_id: str) -> list[TunnelHttp2Client]:
        pool: Any = self.plane.pools.find(host_id, TUNNEL)
        return list(pool._tunnels)

    async def abandon_large_requests(self, count: int) -> None:
        """Send requests with 16 KB of headers that cannot be compressed, and reset each."""
        server = self.plane.listeners.server
        for _ in range(count):
            client = self.connect()
            value = os.urandom(8_000).hex().encode()
            client.send(b"GET / HTTP/1.1\r\nHost: app.apps.test\r\nX-Large: %b\r\n\r\n" % value)
            await until(server.exchanges)
            client.reset()
            await until(lambda: not server.exchanges())

    async def run_low_on_memory(self) -> list[str]:
        """Return who is named after the first round of closing."""
        overload = self.plane.listeners.server.overload
        now = self.plane.pools.loop.time
        self.used = int(0.85 * (LIMIT_MIB << 20))
        overload.wake()
        await until(lambda: overload.memory_holders.addresses(now()))
        self.used = 0
        return overload.memory_holders.addresses(now())


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Gateway]:
    # The test process itself may be larger than the limit, which the first check would notice.
    monkeypatch.setattr("smartgw.base.os.memory.used", lambda _: 0)
    async with local_plane(monkeypatch, limits={"memory_mib": whole_gateway(LIMIT_MIB)}) as local:
        with contextlib.ExitStack() as stack:
            gateway = Gateway(local, stack)
            monkeypatch.setattr("smartgw.base.os.memory.used", lambda _: gateway.used)
            yield gateway
        await until(lambda: not gateway.plane.counters.tunnels)


async def count_open(tunnels: list[RawTunnel]) -> int:
    return await asyncio.to_thread(lambda: sum(tunnel.is_open() for tunnel in tunnels))


@pytest.mark.extended
async def test_idle_tunnels_count_only_if_their_host_has_too_many(gateway: Gateway) -> None:
    ordinary = await gateway.open_tunnels([f"a-{number}" for number in range(50)] * 2)
    surplus = await gateway.open_tunnels(["b-1"] * 60)
    assert await gateway.run_low_on_memory() == ["tenant b"]
    assert await count_open(ordinary) == len(ordinary)
    closed = gateway.plane.counters.capacity_rejected[CapacityLimit.MEMORY]
    assert 0 < closed == len(surplus) - await count_open(surplus)


@pytest.mark.extended
async def test_ordinary_tunnels_neither_shield_a_client_nor_pay_for_it(gateway: Gateway) -> None:
    ordinary = await gateway.open_tunnels([f"a-{number}" for number in range(100)] * 2)
    for _ in range(80):
        gateway.connect(source="127.0.0.2")
    await until(lambda: gateway.plane.counters.connections == 80)
    assert await gateway.run_low_on_memory() == ["127.0.0.2"]
    assert await count_open(ordinary) == len(ordinary)


async def test_abandoned_requests_do_not_pile_up_and_the_tunnel_recovers(gateway: Gateway) -> None:
    host = await gateway.open_tunnel("a-1", receive_buffer=4_096)
    await gateway.route_to("a-1")
    await gateway.abandon_large_requests(100)
    (tunnel,) = gateway.tunnels_of("a-1")
    assert len(tunnel.streams) < 10
    visit = asyncio.create_task(gateway.local.get("app"))
    await until(gateway.plane.listeners.server.exchanges)

    def respond_to_everything() -> None:
        with contextlib.suppress(OSError):
            while True:
                host.tunnel.send(response(host.next_request()))

    responding = asyncio.create_task(asyncio.to_thread(respond_to_everything))
    assert (await visit).status == 200
    host.tunnel.socket.shutdown(socket.SHUT_RDWR)
    await responding


async def test_tunnels_that_are_not_read_count_toward_their_tenant(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw.transport.downstream.last_resort.PROTECTED_BYTES", 0)
    await gateway.open_tunnel("a-1", receive_buffer=4_096)
    reading = await gateway.open_tunnel("a-2")
    await gateway.route_to("a-1")
    await gateway.abandon_large_requests(30)
    (tunnel,) = gateway.tunnels_of("a-1")
    await until(lambda: tunnel.is_backed_up(gateway.plane.pools.loop.time()))
    assert await gateway.run_low_on_memory() == ["tenant a"]
    await until(lambda: not gateway.tunnels_of("a-1"))
    assert await count_open([reading]) == 1


async def test_a_direct_host_that_stops_reading_loses_its_connections(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw.transport.downstream.last_resort.PROTECTED_BYTES", 0)
    finished, identity = threading.Event(), identity_of("direct")

    def stop_reading(host: Http2HostConnection, _: object) -> None:
        host.flush()
        finished.wait()

    upstream = Upstream(http2_script(stop_reading), small_buffers=True)
    upstream.responder = ChallengeResponder(identity, "direct", "c1", lambda: {upstream.address})
    try:
        await gateway.route_to("direct", upstream.address)
        await gateway.abandon_large_requests(30)
        await until(lambda: gateway.plane.pools.holders(lambda _: 0))
        before = gateway.plane.counters.upstream_connections
        assert await gateway.run_low_on_memory() == ["host direct"]
        await until(lambda: gateway.plane.counters.upstream_connections < before)
    finally:
        finished.set()
        upstream.kill()


@pytest.mark.parametrize(
    "tiny", [frame(RST_STREAM, 0, 1, bytes(4)), frame(0xEE, 0, 0)], ids=["resets", "unknown"]
)
async def test_a_flood_of_tiny_frames_takes_turns(gateway: Gateway, tiny: bytes) -> None:
    flooding = await gateway.open_tunnel("a-1")
    host = await gateway.open_tunnel("b-1")
    await gateway.route_to("b-1")
    visit = asyncio.create_task(gateway.local.get("app"))
    stream = await asyncio.to_thread(host.next_request)
    (tunnel,) = gateway.tunnels_of("a-1")
    # Both arrive in the same iteration of the event loop, and the flood comes first.
    flooding.tunnel.send(tiny * 4_000)
    host.tunnel.send(response(stream))
    while gateway.plane.listeners.server.exchanges():  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert tunnel.is_backed_up(gateway.plane.pools.loop.time())
    assert (await visit).status == 200
    assert await count_open([flooding]) == 1


async def test_a_response_in_tiny_frames_arrives_in_full_from_a_host_that_hangs_up(
    gateway: Gateway,
) -> None:
    host = await gateway.open_tunnel("a-1")
    await gateway.route_to("a-1")
    visit = asyncio.create_task(gateway.local.get("app"))
    stream = await asyncio.to_thread(host.next_request)
    body = os.urandom(2_500).hex()
    host.tunnel.send(
        frame(HEADERS, END_HEADERS, stream, block(("content-length", str(len(body))))),
        *(frame(DATA, 0, stream, character.encode()) for character in body),
        frame(DATA, END_STREAM, stream),
    )
    host.tunnel.half_close()
    assert await visit == (200, body)
