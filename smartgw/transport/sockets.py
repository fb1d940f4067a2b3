"""Socket functions that asyncio lacks (Linux)."""

import fcntl
import select
import socket
import struct
import sys

from smartgw_hosts import system
from smartgw_hosts.http.writer import BufferedWriter


def reset_on_close(transport: BufferedWriter) -> None:
    """Close the connection with a TCP reset."""
    if (sock := transport.get_extra_info("socket")) is not None:
        system.reset_on_close(sock)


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
    except (OSError, AttributeError):
        return 0.0
    return int.from_bytes(info[52:], sys.byteorder) / 1000  # `tcpi_last_data_recv`


def accept_queue_length(sock: socket.socket) -> int:
    """Return the number of connections in the queue of a listening socket, 0 if it is unknown."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28)
    except (OSError, AttributeError):
        return 0
    # For a listening socket, Linux reports it as `tcpi_unacked`.
    return int(struct.unpack_from("I", info, 24)[0])
