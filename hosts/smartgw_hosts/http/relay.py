"""Relays bytes between two connections without parsing them.

Half-closes and resets are propagated to the other connection.
"""

import asyncio
from collections.abc import Callable

from smartgw_hosts import system
from smartgw_hosts.http.writer import half_close


class PipeEnd(asyncio.Protocol):
    """One end of a relay. It writes received data to its `peer`."""

    def __init__(
        self,
        transport: asyncio.Transport,
        on_lost: Callable[[], None],
        on_bytes: Callable[[], None],
    ) -> None:
        self.transport = transport
        self._on_lost = on_lost
        self._on_bytes = on_bytes
        self.ended = False
        self.peer: PipeEnd | None = None  # None once this end is lost

    def data_received(self, data: bytes) -> None:
        self._on_bytes()
        if self.peer is not None and not self.peer.transport.is_closing():
            self.peer.transport.write(data)

    def eof_received(self) -> bool:
        self.ended = True
        peer = self.peer
        if peer is None:
            return False
        # A TLS transport, such as one to a provider, does not support half-close.
        if peer.ended or not peer.transport.can_write_eof():
            self.transport.close()
            peer.transport.close()
        else:
            half_close(peer.transport)
        return True

    def pause_writing(self) -> None:
        if self.peer is not None:
            self.peer.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.peer is not None:
            self.peer.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        # The ends refer to each other, and the garbage collector rarely looks at old objects.
        peer, self.peer = self.peer, None
        self._on_lost()
        if peer is not None and not (self.ended and peer.ended):
            reset(peer.transport)


def reset(transport: asyncio.Transport) -> None:
    """Close a connection with a TCP reset, so that the peer notices the failure."""
    # An HTTP/2 stream has no socket of its own.
    sock = None if transport.is_closing() else transport.get_extra_info("socket")
    if sock is not None:
        system.reset_on_close(sock)
    transport.abort()


def join(
    first: asyncio.Transport,
    second: asyncio.Transport,
    on_first_lost: Callable[[], None],
    on_bytes: Callable[[], None],
    *,
    first_ended: bool = False,
) -> None:
    """Relay data between two connections.

    A transport whose reading is paused stays paused. Write any pending data after this call, so
    that back-pressure works.

    Args:
        on_bytes: called whenever data arrives, so that the caller can reset an idle timeout.
        first_ended: whether the first connection has already closed its sending side.
    """
    first_end = PipeEnd(first, on_first_lost, on_bytes)
    second_end = PipeEnd(second, lambda: None, on_bytes)
    first_end.peer = second_end
    second_end.peer = first_end
    first_end.ended = first_ended
    first.set_protocol(first_end)
    second.set_protocol(second_end)
