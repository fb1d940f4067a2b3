"""Keeps the sockets of closed connections until the kernel has sent their last bytes.

Under a cgroup's memory limit, those bytes count as used. After `close`, nothing could free them,
so a client could fill the memory by requesting responses on connections that it never reads.
"""

import contextlib
import os
import socket
from collections.abc import Callable
from typing import Final

from smartgw.transport import sockets
from smartgw.transport.memory_holder import Activity, Holder
from smartgw.transport.timeouts import Timing
from smartgw_hosts import system
from smartgw_hosts.http.writer import BufferedWriter

_CHECK_SECONDS: Final = 1.0


class _ClosedSocket:
    """A socket that is released once its data has been sent, or reset if its client stalls."""

    def __init__(self, owner: ClosedSockets, sock: socket.socket, network: str) -> None:
        self.socket = sock
        self.network = network
        self._owner = owner
        self._queued = sockets.queued_bytes(sock)
        self._progress_at = owner.timing.loop.time()
        self.deadline = self._progress_at + _CHECK_SECONDS

    def expire(self, now: float) -> None:
        queued = sockets.queued_bytes(self.socket)
        if queued != self._queued:
            self._queued = queued
            self._progress_at = now
        self.deadline = now + _CHECK_SECONDS
        if not queued:
            self._owner.release(self)
        elif now - self._progress_at >= self._owner.timing.timeouts.response_body:
            self.reset()

    def reset(self) -> None:
        """Discard the data, and tell the client so."""
        system.reset_on_close(self.socket)
        self._owner.release(self)


class ClosedSockets:
    """At most `limit` sockets. Beyond that, the network with the most loses its oldest.

    That socket is reset only if memory is scarce, because it may be a proxy's with many visitors.
    """

    def __init__(self, timing: Timing, limit: int, is_memory_scarce: Callable[[], bool]) -> None:
        self._is_memory_scarce = is_memory_scarce
        self.timing = timing
        self._limit = limit
        self._count = 0
        self._by_network: dict[str, dict[_ClosedSocket, None]] = {}

    def __len__(self) -> int:
        return self._count

    def add(self, transport: BufferedWriter, network: str) -> None:
        """Keep a transport's socket if it has data left. Call this in `connection_lost`."""
        original = transport.get_extra_info("socket")
        if not sockets.queued_bytes(original) or sockets.resets_on_close(original):
            return
        try:
            sock = socket.socket(fileno=os.dup(original.fileno()))
        except OSError:
            return
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_WR)
        closed = _ClosedSocket(self, sock, network)
        self._by_network.setdefault(network, {})[closed] = None
        self._count += 1
        self.timing.checker.add(closed)
        if self._count > self._limit:
            largest = max(self._by_network.values(), key=len)
            oldest = next(iter(largest))
            if self._is_memory_scarce() and sockets.queued_bytes(oldest.socket):
                oldest.reset()
            else:
                self.release(oldest)

    def release(self, closed: _ClosedSocket) -> None:
        """Close a socket, and leave the rest to the kernel."""
        group = self._by_network[closed.network]
        del group[closed]
        if not group:
            del self._by_network[closed.network]
        self._count -= 1
        self.timing.checker.discard(closed)
        closed.socket.close()

    def release_all(self) -> None:
        for closed in self._all():
            self.release(closed)

    def holders(self) -> list[Holder]:
        """Return the sockets, which can be reset under memory pressure."""
        holders = []
        for each in self._all():
            size = sockets.buffer_bytes(each.socket)
            holders.append(Holder(each.network, Activity.STALLED, size, each.reset, in_socket=size))
        return holders

    def _all(self) -> list[_ClosedSocket]:
        return [closed for group in self._by_network.values() for closed in group]
