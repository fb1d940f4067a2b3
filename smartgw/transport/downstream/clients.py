"""What the overload manager needs of a listener and its connections."""

import asyncio
from collections.abc import Iterable
from typing import Protocol

from smartgw.transport.client_address import ClientAddress, ForwardedHeaders
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.memory_holder import Holder
from smartgw_hosts.http.writer import BufferedWriter


class ClosableConnection(Protocol):
    """What the overload manager needs of a client's connection."""

    client_address: ClientAddress

    def holders(self) -> list[Holder]:
        """Return what can be closed under memory pressure."""

    def own_transport(self) -> BufferedWriter | None:
        """Return the transport, or None for a stream that shares one."""


class Clients(Protocol):
    """What the overload manager needs of the listener."""

    handler: ExchangeHandler
    forwarded: ForwardedHeaders
    prefaces: dict[asyncio.Transport | BufferedWriter, str]

    def connections(self) -> Iterable[ClosableConnection]:
        """Return the connections that are past their PROXY header and TLS handshake."""

    def has_connections(self) -> bool:
        """Return whether any connection is open."""

    def connections_from(self, network: str) -> int:
        """Return how many admitted connections a network has."""

    def claimed_memory(self) -> int:
        """Return the bytes of the memory limit that the number of connections stands for."""

    def accept_backlog(self) -> None:
        """Accept the connections that are queuing in the kernel, if there is room."""
