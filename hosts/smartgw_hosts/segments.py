"""Opens TCP connections whose packets fit a path with an MTU of 1,280 bytes.

Some VPNs and container networks drop larger packets without an ICMP error (RFC 2923). Handshakes
and health checks then pass, while requests hang. The client sets the limit, because a listener
cannot tell hosts from visitors until the segment size has been negotiated.
"""

import asyncio
import socket
from collections.abc import Callable
from ipaddress import ip_address
from typing import Any

from smartgw_hosts.system import limit_packet_size


def small_segment_socket(address_info: tuple[Any, ...]) -> socket.socket:
    """Return an unconnected socket for a result of `getaddrinfo`. Raises OSError.

    A socket for an address of this machine has no limit.
    """
    family, _, _, _, address = address_info
    if _is_this_machine(family, address):
        return socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    return _limited_socket(family)


async def connect_with_small_segments[P: asyncio.BaseProtocol](
    factory: Callable[[], P], ip: str, port: int
) -> tuple[asyncio.Transport, P]:
    """Like `loop.create_connection`. Connections to this machine have no limit. Raises OSError."""
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    if _is_this_machine(family, (ip, port)):
        return await loop.create_connection(factory, ip, port)
    sock = await connect_socket(_limited_socket(family), ip, port)
    limit_packet_size(sock)  # macOS accepts the limit only now
    return await adopt_socket(factory, sock)


async def connect_socket(sock: socket.socket, ip: str, port: int) -> socket.socket:
    """Connect a new socket and return it, or else close it. Raises OSError."""
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (ip, port))
    except BaseException:
        sock.close()
        raise
    return sock


async def adopt_socket[P: asyncio.BaseProtocol](
    factory: Callable[[], P], sock: socket.socket
) -> tuple[asyncio.Transport, P]:
    """Start a protocol on a connected socket, which then belongs to the transport."""
    loop = asyncio.get_running_loop()
    # If uvloop is canceled while it adopts a socket, the descriptor can be closed twice.
    adopting = loop.create_task(loop.create_connection(factory, sock=sock), name="adopt socket")
    try:
        return await asyncio.shield(adopting)
    except asyncio.CancelledError:
        adopting.add_done_callback(_abort)
        raise


def _abort(adopting: asyncio.Task[tuple[asyncio.Transport, Any]]) -> None:
    if not adopting.cancelled() and adopting.exception() is None:
        transport, _ = adopting.result()
        transport.abort()


def _limited_socket(family: int) -> socket.socket:
    # asyncio sets TCP_NODELAY only if the protocol is given.
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    limit_packet_size(sock)
    return sock


def _is_this_machine(family: int, address: tuple[Any, ...]) -> bool:
    """Return whether packets to a socket address use the loopback device. Sends nothing."""
    try:
        if ip_address(address[0]).is_loopback:
            return True
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
            return bool(probe.getsockname()[0] == probe.getpeername()[0])
    except OSError, ValueError:
        return False  # connecting will report the error
