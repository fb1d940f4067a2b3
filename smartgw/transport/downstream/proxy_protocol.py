"""Parses the PROXY protocol, versions 1 and 2.

A trusted load balancer sends this header first, to report the client's address (haproxy's
doc/proxy-protocol.txt).
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import cast

from smartgw.transport.client_address import remote_address
from smartgw.transport.downstream.listener import Listener

type ProtocolFactory = Callable[[Listener, bytes, str | None, bool], asyncio.Protocol]
"""Creates the protocol that follows the header. For the arguments, see `Http1Downstream`."""
type HostProtocol = Callable[[Listener], asyncio.Protocol]

_TLS_HANDSHAKE = b"\x16"
_V1_SIGNATURE = b"PROXY "
_V2_SIGNATURE = b"\r\n\r\n\x00\r\nQUIT\n"
_MAX_V1_BYTES = 107
_MAX_V2_BYTES = 2_048
"""Maximum size of the addresses and TLVs. Some load balancers include certificate names."""


class InvalidProxyHeader(ValueError):
    """The connection did not begin with a valid PROXY header."""


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """A PROXY header.

    Attributes:
        client: the client's IP address, None if the header has none.
        size: length of the header in bytes.
        local: the load balancer itself is the client, as for a health check.
    """

    client: str | None
    size: int
    local: bool = False


def parse_proxy_header(data: bytes) -> ProxyHeader | None:
    """Return the header at the start of `data`, or None if it is incomplete.

    Raises:
        InvalidProxyHeader: `data` is not the start of a header.
    """
    if data[: len(_V2_SIGNATURE)] == _V2_SIGNATURE[: len(data)]:
        return _parse_v2(data)
    if data[: len(_V1_SIGNATURE)] == _V1_SIGNATURE[: len(data)]:
        return _parse_v1(data)
    raise InvalidProxyHeader("the connection does not start with a PROXY protocol header")


def _parse_v1(data: bytes) -> ProxyHeader | None:
    end = data.find(b"\r\n", 0, _MAX_V1_BYTES)
    if end < 0:
        if len(data) >= _MAX_V1_BYTES:
            raise InvalidProxyHeader("the PROXY v1 header is longer than 107 bytes")
        return None
    words = data[:end].split(b" ")
    size = end + 2
    if words[1:2] == [b"UNKNOWN"]:
        return ProxyHeader(None, size)
    families: dict[bytes, type[IPv4Address] | type[IPv6Address]] = {
        b"TCP4": IPv4Address,
        b"TCP6": IPv6Address,
    }
    family = families.get(words[1])
    if family is None or len(words) != 6:
        raise InvalidProxyHeader(
            "the PROXY v1 header must be UNKNOWN, or TCP4 or TCP6 followed by four values"
        )
    try:
        client = family(words[2].decode("ascii"))
        family(words[3].decode("ascii"))
    except ValueError:
        raise InvalidProxyHeader(
            "an address in the PROXY v1 header does not match its address family"
        ) from None
    if not all(word.isdigit() and len(word) <= 5 and int(word) < 65_536 for word in words[4:6]):
        raise InvalidProxyHeader("a port in the PROXY v1 header is not a number below 65536")
    return ProxyHeader(_normalized(client), size)


def _parse_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < 16:
        return None
    version, command = data[12] >> 4, data[12] & 15
    family = data[13]
    length = int.from_bytes(data[14:16], "big")
    if version != 2 or command > 1:
        raise InvalidProxyHeader("the PROXY v2 header has an unsupported version or command")
    if length > _MAX_V2_BYTES:
        raise InvalidProxyHeader(f"the PROXY v2 header is longer than {_MAX_V2_BYTES} bytes")
    size = 16 + length
    if len(data) < size:
        return None
    if command == 0:
        return ProxyHeader(None, size, local=True)
    octets = {0x11: 4, 0x21: 16}.get(family)
    if octets is None:
        # The specification says to use the socket's address if the family is unknown.
        return ProxyHeader(None, size)
    if length < 2 * octets + 4:
        raise InvalidProxyHeader("the PROXY v2 header is too short for its addresses")
    return ProxyHeader(_normalized(ip_address(data[16 : 16 + octets])), size)


def _normalized(client: IPv4Address | IPv6Address) -> str:
    mapped = client.ipv4_mapped if isinstance(client, IPv6Address) else None
    return str(mapped or client)


class ProxyPreface(asyncio.Protocol):
    """Reads the PROXY header of a new connection, then hands over to the real protocol.

    Args:
        host_protocol: serves TLS connections without a header, because hosts dial each gateway
            directly. If it is None, they are closed.
    """

    __slots__ = (
        "_buffer",
        "_host_protocol",
        "_listener",
        "_protocol_factory",
        "_scheme",
        "deadline",
        "transport",
    )

    transport: asyncio.Transport

    def __init__(
        self,
        listener: Listener,
        scheme: bytes,
        protocol_factory: ProtocolFactory,
        host_protocol: HostProtocol | None = None,
    ) -> None:
        self._listener = listener
        self._scheme = scheme
        self._protocol_factory = protocol_factory
        self._host_protocol = host_protocol
        self._buffer = b""
        self.deadline = listener.loop.time() + listener.timeouts.head

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        peer = remote_address(transport)
        if self._listener.forwarded.trusts(peer) and self._listener.has_capacity():
            self._listener.prefaces[self.transport] = peer
            self._listener.checker.add(self)
        elif self._host_protocol is not None:
            self._hand_over(self._host_protocol(self._listener), b"")
        else:
            # An untrusted sender could claim any address. No HTTP request exists yet to respond to.
            self._listener.handler.counters.connections_rejected += 1
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        if self._host_protocol is not None and data.startswith(_TLS_HANDSHAKE):
            self._hand_over(self._host_protocol(self._listener), data)
            return
        try:
            header = parse_proxy_header(data)
        except InvalidProxyHeader:
            self._listener.handler.counters.connections_rejected += 1
            self.transport.abort()
            return
        if header is None:
            self._buffer = data
            return
        # Without a client address, use the load balancer's, but ignore forwarding headers.
        untrusted = header.client is None and not header.local
        downstream = self._protocol_factory(self._listener, self._scheme, header.client, untrusted)
        self._hand_over(downstream, data[header.size :])

    def _hand_over(self, downstream: asyncio.Protocol, data: bytes) -> None:
        self._unregister()
        self.transport.set_protocol(downstream)
        downstream.connection_made(self.transport)
        if data:
            downstream.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._unregister()

    def _unregister(self) -> None:
        self._listener.checker.discard(self)
        self._listener.prefaces.pop(self.transport, None)

    def expire(self, now: float) -> None:
        """Close the connection, because the header did not arrive in time."""
        self._unregister()
        self.transport.abort()
