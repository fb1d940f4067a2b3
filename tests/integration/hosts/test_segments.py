"""Connections on a path that silently drops large packets."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import uvloop

from smartgw.base.http_client import new_session
from smartgw.routing.rules.document import UpstreamUrl
from smartgw.settings.gateway import Settings
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.dialer import Dialer
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.protocol.addresses import format_authority, parse_address
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.segments import connect_with_small_segments, small_segment_socket
from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.tunnel.dial import GatewayDialer
from smartgw_hosts.tunnel.pins import PinnedKeys
from tests.support.gateways.gateway import identity_of
from tests.support.machines.narrow_path import FAR_IPV4, FAR_IPV6, NEAR_IPV4, narrow_path
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.extended
PORT = 8443


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    """An ordinary listener on the far machine. The test runs on the near one."""
    near, far = narrow_path()
    with far.inside():
        sock = socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True)
    sock.settimeout(WAIT_TIMEOUT)
    with sock, near.inside():
        yield sock


def segment_size(sock: socket.socket) -> int:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)


@pytest.mark.parametrize("ip", [FAR_IPV4, FAR_IPV6])
async def test_a_tunnel_carries_large_messages_both_ways(
    listener: socket.socket, tmp_path: Path, ip: str
) -> None:
    dialer = GatewayDialer(PinnedKeys(configured=(), path=tmp_path / "pins"), None, insecure=True)
    url = parse_address(f"http://{format_authority(ip, PORT)}")
    transport = (await dialer.connect([url], 0, {})).transport
    data = bytes(8_000)
    with listener.accept()[0] as gateway, transport.get_extra_info("socket").dup() as host:
        assert host.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        for sender, receiver in ((host, gateway), (gateway, host)):
            sender.sendall(data)
            receiver.settimeout(WAIT_TIMEOUT)
            with receiver.makefile("rb") as stream:
                assert stream.read(len(data)) == data
    transport.abort()


@pytest.mark.parametrize("kind", ["peer", "direct host", "source", "upstream URL"])
async def test_a_gateway_limits_only_connections_to_gateways(
    listener: socket.socket, kind: str
) -> None:
    loop = asyncio.get_running_loop()
    settings = Settings.model_validate(
        {"cluster": "c1", "base_domains": ["apps.test"], "host_networks": ["10.18.0.0/24"]}
    )
    dialer = Dialer(settings, loop, DeadlineChecker(loop, 1.0), HeadLimits(), lambda: None)
    dialer.handler = Mock(flush_queue=FlushQueue(loop))
    url = f"https://{FAR_IPV4}:{PORT}"

    async def dial() -> None:
        if kind == "peer":
            gateway = Mock(host=FAR_IPV4, port=PORT)
            await dialer.dial_gateway(gateway, dialer.tls_for_urls(None), Mock(), Mock())
        elif kind == "direct host":
            await dialer.dial("h1", url, identity_of("h1").public_key)
        elif kind == "source":
            resolve = CachingResolver().resolve
            async with new_session(resolve, socket_factory=small_segment_socket) as session:
                await session.get(url)
        else:
            await dialer.dial_url(UpstreamUrl(True, FAR_IPV4, PORT), None)

    dialing = asyncio.create_task(dial())
    accepted, _ = await asyncio.to_thread(listener.accept)
    with accepted:
        await cancel_and_wait(dialing)
        assert (segment_size(accepted) > 1_240) == (kind in ("direct host", "upstream URL"))


@pytest.mark.usefixtures("listener")
@pytest.mark.parametrize("ip", ["127.0.0.2", NEAR_IPV4])
async def test_connections_within_a_machine_have_no_limit(ip: str) -> None:
    with socket.create_server((ip, PORT)):
        transport, _ = await connect_with_small_segments(asyncio.Protocol, ip, PORT)
        assert segment_size(transport.get_extra_info("socket")) > 1_500
        transport.abort()


def test_a_dial_that_is_canceled_at_the_last_moment_is_closed(listener: socket.socket) -> None:
    async def check() -> None:
        def cancel() -> asyncio.Protocol:
            dialing.cancel()
            return asyncio.Protocol()

        dialing = asyncio.create_task(connect_with_small_segments(cancel, FAR_IPV4, PORT))
        with pytest.raises(asyncio.CancelledError):
            await dialing
        with listener.accept()[0] as accepted, suppress(ConnectionResetError):
            accepted.settimeout(WAIT_TIMEOUT)
            assert await asyncio.to_thread(accepted.recv, 1) == b""

    uvloop.run(check())
