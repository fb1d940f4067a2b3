"""The last resort frees memory that nobody has counted, on real connections."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from socket import socket, socketpair
from unittest.mock import Mock

import pytest

from smartgw.base.capacity import CapacityLimit
from smartgw.transport.client_address import PeerConnectionState
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.exchange import Sent
from smartgw.transport.memory_limit import CONNECTION_BYTES
from smartgw_hosts.http.heads import HeadLimits
from tests.support.clients.http2_frames import literal
from tests.support.gateways.gateway import whole_gateway
from tests.support.hosts.raw_tunnel_host import END_HEADERS, HEADERS, SETTINGS, frame
from tests.support.in_process.local_plane import until
from tests.support.in_process.proxy import InProcessProxy

LIMIT_MIB = 8
"""As much as 256 connections take."""
PROTECTED = "smartgw.transport.downstream.last_resort.PROTECTED_BYTES"
PROXY = "10.0.0.1"
ATTACKER, VISITOR = "192.0.2.1", "192.0.2.2"


def upload(client: str = "") -> bytes:
    """Return the head of an upload, which a trusted proxy sends for `client`."""
    lines = ["POST / HTTP/1.1", "Host: a.apps.example", "Content-Length: 10"]
    return "\r\n".join([*lines, f"X-Forwarded-For: {client}", "\r\n"]).encode()


def http2_uploads(clients: list[str]) -> bytes:
    data = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0)
    for index, client in enumerate(clients):
        fields = {
            b":method": b"POST",
            b":scheme": b"http",
            b":path": b"/",
            b":authority": b"a.apps.example",
            b"x-forwarded-for": client.encode(),
        }
        block = b"".join(map(literal, fields, fields.values(), strict=True))
        data += frame(HEADERS, END_HEADERS, 2 * index + 1, block)
    return data


class Gateway:
    """A listener whose process appears to have any size."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, stack: contextlib.ExitStack) -> None:
        self.app = InProcessProxy(
            limits={"memory_mib": whole_gateway(LIMIT_MIB)}, proxy={"trusted_proxies": [PROXY]}
        )
        self.app.put_app("a")
        self.loop = asyncio.get_running_loop()
        self.listener = Listener(self.app.settings, self.app.proxy, self.loop, Mock(), HeadLimits())
        self.used = 0
        self.counters = self.app.proxy.counters
        self._stack = stack
        monkeypatch.setattr("smartgw.base.os.memory.used", lambda _: self.used)
        monkeypatch.setattr("smartgw.transport.downstream.last_resort._REFUSE_SECONDS", 300)
        stack.callback(self.listener.close)

    async def connect(self, address: str, data: bytes = b"", *, peer: bool = False) -> socket:
        client, server = socketpair()
        self._stack.enter_context(client).sendall(data)
        client.setblocking(False)
        protocol = Http1Downstream(self.listener, b"http", address)
        if peer:
            protocol.client_address.peer_connection = PeerConnectionState("c2", b"")
        await self.loop.connect_accepted_socket(lambda: protocol, server)
        return client

    async def press(self, fraction: float = 0.85) -> None:
        """Start the checks, with this part of the limit in use."""
        self.used = int(fraction * (LIMIT_MIB << 20))
        await self.listener.listen([], asyncio.Protocol)

    def waiting_clients(self) -> list[str]:
        return [exchange.client for exchange in self.listener.exchanges()]

    def named(self) -> list[str]:
        return self.listener.overload.memory_holders.addresses(self.loop.time())


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Gateway]:
    with contextlib.ExitStack() as stack:
        yield Gateway(monkeypatch, stack)
    await asyncio.sleep(0)  # lets the aborted transports close


EXCESS_AT_85_PERCENT = (LIMIT_MIB << 20) // 10


async def test_the_largest_network_loses_connections_and_others_are_admitted(
    gateway: Gateway,
) -> None:
    for number in range(150):
        await gateway.connect(f"2001:db8:1:{number:x}::1")
    await gateway.connect(VISITOR, upload())
    await gateway.press(0.97)
    assert not gateway.app.proxy.shedding
    assert gateway.listener.has_capacity()
    gateway.used = 0
    await until(lambda: gateway.counters.connections < 100)
    refused = await gateway.connect("2001:db8:1:ffff::1")
    assert b"limits.memory_mib" in await gateway.loop.sock_recv(refused, 4096)
    await gateway.connect(VISITOR, upload())
    await until(lambda: gateway.waiting_clients() == [VISITOR, VISITOR])
    assert gateway.named() == ["2001:db8:1::/48"]


async def test_a_write_that_is_cut_reports_what_was_sent(gateway: Gateway) -> None:
    for _ in range(100):
        await gateway.connect(ATTACKER)
    unsent, partial = [await gateway.connect(ATTACKER, upload()) for _ in range(2)]
    await until(lambda: len(gateway.app.host.received) == 2)
    gateway.app.host.received[1].sent = Sent.PARTIAL
    await gateway.press()
    for client, sent in ((unsent, b"none"), (partial, b"partial")):
        response = (await gateway.loop.sock_recv(client, 4096)).lower()
        assert response.startswith(b"http/1.1 503")
        assert b"x-smartgw-request-sent: " + sent in response
    closed = gateway.counters.capacity_rejected[CapacityLimit.MEMORY]
    assert closed == math.ceil(EXCESS_AT_85_PERCENT / CONNECTION_BYTES)


@pytest.mark.parametrize("protocol", ["http1", "http2"])
async def test_a_trusted_proxys_clients_are_told_apart(
    gateway: Gateway, protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PROTECTED, 0)  # one connection's streams are too few otherwise
    clients = [VISITOR] * 20 + [ATTACKER] * 100
    if protocol == "http2":
        await gateway.connect(PROXY, http2_uploads(clients))
    else:
        for client in clients:
            await gateway.connect(PROXY, upload(client))
    await until(lambda: len(gateway.waiting_clients()) == len(clients))
    await gateway.press()
    assert gateway.waiting_clients().count(VISITOR) == 20
    assert gateway.waiting_clients().count(ATTACKER) <= 75
    assert gateway.named() == [ATTACKER]


async def test_an_http2_client_loses_its_connection(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PROTECTED, 0)
    await gateway.connect(ATTACKER, http2_uploads([VISITOR] * 100))
    await until(lambda: len(gateway.waiting_clients()) == 100)
    await gateway.press()
    await until(lambda: gateway.counters.connections == 0)
    assert gateway.named() == [ATTACKER]


async def test_peers_and_small_clients_stay_and_newcomers_are_refused(gateway: Gateway) -> None:
    for _ in range(100):
        await gateway.connect(ATTACKER, peer=True)
    for _ in range(16):
        await gateway.connect(VISITOR)
    await gateway.press(0.97)
    refused = await gateway.connect("192.0.2.3")
    assert b"limits.memory_mib" in await gateway.loop.sock_recv(refused, 4096)
    assert gateway.counters.connections == 100 + 16
    assert not gateway.named()


async def test_one_ipv6_network_gets_half_of_the_connections(gateway: Gateway) -> None:
    settings = InProcessProxy(limits={"connections": 40}).settings
    gateway.listener.configure(settings)
    for number in range(30):
        await gateway.connect(f"2001:db8:1:{number:x}::1")
    await until(lambda: gateway.counters.connections_rejected == 10)
    await gateway.connect(VISITOR, upload())
    await until(lambda: gateway.waiting_clients() == [VISITOR])
