"""Socket functions that asyncio lacks (Linux)."""

import contextlib
import ctypes
import select
import socket
import struct
import sys
from typing import Any, NamedTuple

# The CLI loads this module with the rules, also on Windows.
lazy import fcntl

from smartgw_hosts import system
from smartgw_hosts.http.writer import BufferedWriter


def reset_on_close(transport: BufferedWriter) -> None:
    """Close the connection with a TCP reset."""
    if (sock := transport.get_extra_info("socket")) is not None:
        system.reset_on_close(sock)


_FIXED_RECEIVE_BYTES = 65_536  # the kernel doubles this, which gives its usual initial size


def fix_receive_buffer(transport: BufferedWriter) -> None:
    """Return a socket's receive buffer to its initial size, and keep the kernel from growing it."""
    with contextlib.suppress(OSError, AttributeError, ValueError):
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _FIXED_RECEIVE_BYTES)


_UNSPECIFIED_ADDRESS = bytes(16)  # a `struct sockaddr` of the family AF_UNSPEC


def discard_buffers(transport: BufferedWriter) -> None:
    """Reset a closing connection now, which frees the kernel's buffers for it.

    The event loop closes the socket only after its current iteration, and the buffers would keep
    growing until then. See AF_UNSPEC in connect(2), which the `socket` module does not offer.
    """
    with contextlib.suppress(OSError, AttributeError, ValueError):
        descriptor = transport.get_extra_info("socket").fileno()
        ctypes.pythonapi.connect(descriptor, _UNSPECIFIED_ADDRESS, len(_UNSPECIFIED_ADDRESS))


# ioctl_tcp(7): SIOCOUTQ, the bytes that the other side has not acknowledged yet.
_SIOCOUTQ = 0x5411


def unsent(transport: BufferedWriter) -> int:
    """Return the number of written bytes that the other side has not acknowledged.

    This includes the kernel's buffer. The transport's own count changes only after a third of that
    buffer is free, which can take minutes with a slow reader.
    """
    buffered = transport.get_write_buffer_size()
    if transport.is_closing() and not buffered:
        return 0
    sock = transport.get_extra_info("socket")
    try:
        queued = fcntl.ioctl(sock.fileno(), _SIOCOUTQ, b"\0\0\0\0")
    except OSError:
        return buffered
    return buffered + int.from_bytes(queued, sys.byteorder)


# ioctl_tcp(7): SIOCOUTQNSD, the bytes that have not been sent even once.
_SIOCOUTQNSD = 0x894B
_TCP_CLOSE = b"\x07"


def queued_bytes(sock: Any) -> int:
    """Return the bytes that wait in a socket for their first transmission, or 0 if it is dead."""
    try:
        queued = int.from_bytes(fcntl.ioctl(sock.fileno(), _SIOCOUTQNSD, bytes(4)), sys.byteorder)
        # A reset discards the data, but leaves that count unchanged.
        is_alive = queued and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != _TCP_CLOSE
    except OSError, AttributeError, ValueError:
        return 0
    return queued if is_alive else 0


def buffer_bytes(sock: Any) -> int:
    """Return the kernel memory that a socket's data takes, or 0 if it is unknown."""
    try:
        info = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _BUFFER_MEMORY.size)
        return sum(_BUFFER_MEMORY.unpack(info))
    except OSError, AttributeError, ValueError, struct.error:
        return 0


def resets_on_close(sock: Any) -> bool:
    """Return whether `reset_on_close` has been called for a socket."""
    return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER))


def has_unread(transport: BufferedWriter) -> bool:
    """Return whether there is unread data, or the other side has closed the connection."""
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), select.POLLIN)
    return bool(poll.poll(0))


def has_hung_up(transport: BufferedWriter) -> bool:
    """Return whether the other side has closed the connection, even if data is left to read."""
    if transport.is_closing():
        return True
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
    return bool(poll.poll(0))


def seconds_since_data(transport: BufferedWriter) -> float:
    """Return the time since the kernel last received data, or 0 if it is unknown."""
    try:
        sock = transport.get_extra_info("socket")
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 56)
    except OSError, AttributeError:
        return 0.0
    return int.from_bytes(info[52:], sys.byteorder) / 1000  # `tcpi_last_data_recv`


class TcpState(NamedTuple):
    """What the kernel knows about the progress of a connection.

    Attributes:
        timeouts: the retransmission timeouts since data was last acknowledged.
        has_unsent: written data is waiting for its first transmission.
        has_gap: received data cannot be read, because an earlier segment is missing.
    """

    timeouts: int = 0
    seconds_since_ack: float = 0.0
    bytes_acked: int = 0
    bytes_received: int = 0
    has_unsent: bool = False
    has_gap: bool = False


# `tcpi_retransmits`, `_last_ack_recv`, `_bytes_acked`, `_bytes_received` and `_notsent_bytes`.
_TCP_PROGRESS = struct.Struct("=2xB53xI60xQQ8xI")
# The first value is the memory of all received data, including segments that are out of order.
_SO_MEMINFO = 55
# `SK_MEMINFO_RMEM_ALLOC` and `SK_MEMINFO_WMEM_QUEUED`.
_BUFFER_MEMORY = struct.Struct("=I16xI")
_MAX_KEEPALIVE_PROBES = 127


def tcp_state(transport: BufferedWriter) -> TcpState:
    """Return the state of a connection, or that of a healthy one if it is unknown."""
    try:
        sock = transport.get_extra_info("socket")
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_PROGRESS.size)
        timeouts, ms_since_ack, acked, received, not_sent = _TCP_PROGRESS.unpack(info)
        holds_data = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO) > 0
    except OSError, AttributeError, ValueError, struct.error:
        return TcpState()
    return TcpState(
        timeouts=timeouts,
        seconds_since_ack=ms_since_ack / 1000,
        bytes_acked=acked,
        bytes_received=received,
        has_unsent=not_sent > 0,
        has_gap=holds_data and not has_unread(transport),
    )


# `tcpi_state`, `_last_data_sent` and `_bytes_acked`.
_TCP_DELIVERY = struct.Struct("=B43xI72xQ")
_PEER_IS_THERE = frozenset((1, 4, 5))  # TCP_ESTABLISHED, TCP_FIN_WAIT1 and TCP_FIN_WAIT2
_STALLED_MS = 2_000


def delivered_bytes(transport: BufferedWriter, *, is_closing: bool) -> int | None:
    """Return the bytes that the other side has acknowledged, or None if that is unknown.

    With `is_closing`, this includes what the kernel will still send to a peer that is reading.
    """
    try:
        sock = transport.get_extra_info("socket")
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_DELIVERY.size)
        state, ms_since_data, acked = _TCP_DELIVERY.unpack(info)
        is_reading = state in _PEER_IS_THERE and ms_since_data < _STALLED_MS
        if is_closing and is_reading and not resets_on_close(sock):
            acked += int.from_bytes(fcntl.ioctl(sock.fileno(), _SIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError, AttributeError, ValueError, struct.error:
        return None
    return int(acked)


def probe_connection(transport: BufferedWriter) -> None:
    """Send a TCP keepalive probe after each quiet second, and at once if one has already passed."""
    with contextlib.suppress(OSError, AttributeError, ValueError):
        sock = transport.get_extra_info("socket")
        # The caller decides when to give up, so allow as many probes as the kernel does.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _MAX_KEEPALIVE_PROBES)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)  # this restarts the timer


def stop_probing(transport: BufferedWriter) -> None:
    """Undo `probe_connection`."""
    with contextlib.suppress(OSError, AttributeError, ValueError):
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)


def accept_queue_length(sock: socket.socket) -> int:
    """Return the number of connections in the queue of a listening socket, 0 if it is unknown."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28)
    except OSError, AttributeError:
        return 0
    # For a listening socket, Linux reports it as `tcpi_unacked`.
    return int(struct.unpack_from("I", info, 24)[0])
