"""Reports a service's state to systemd, and receives such reports. See sd_notify(3)."""

import asyncio
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final

VARIABLES: Final = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")
"""The environment variables that are meant only for a service's main process."""
_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred


def is_expected() -> bool:
    """Return whether a service manager listens for notifications."""
    return bool(os.environ.get("NOTIFY_SOCKET"))


def send(*assignments: str, wait: bool = False) -> None:
    """Send assignments such as `READY=1`, unless that would block and `wait` is false."""
    if not is_expected():
        return
    address = os.environ["NOTIFY_SOCKET"]
    if address.startswith("@"):
        address = f"\0{address[1:]}"
    # A line break in a value would start another assignment.
    message = "\n".join(" ".join(text.split())[:500] for text in assignments)
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(message.encode(errors="replace"), 0 if wait else socket.MSG_DONTWAIT, address)


def report_ready() -> None:
    """Report that the service has started, and that it is alive while the event loop runs."""
    # The repetition also makes up for a message that did not fit into systemd's queue.
    if is_expected():
        send("READY=1", "WATCHDOG=1")
        timeout = int(os.environ.get("WATCHDOG_USEC", "120000000")) / 1e6
        asyncio.get_running_loop().call_later(timeout / 10, report_ready)


class ReadyListener:
    """Calls `on_ready` with the pid of each process that reports `READY=1`. Raises OSError.

    The socket is abstract, so it works on a full disk. Create it on the event loop.

    Attributes:
        address: The value of `NOTIFY_SOCKET` for the processes.
    """

    def __init__(self, on_ready: Callable[[int], None]) -> None:
        self._on_ready = on_ready
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        # Any local user can send to the socket, so the kernel must name the sender.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind("")  # the kernel chooses a name
        self.address = f"@{self._socket.getsockname()[1:].decode()}"
        asyncio.get_running_loop().add_reader(self._socket, self._receive)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def _receive(self) -> None:
        # There is room only for the credentials, so the kernel discards any file descriptors.
        with suppress(BlockingIOError):
            message, ancillary, _, _ = self._socket.recvmsg(
                4096, socket.CMSG_LEN(_CREDENTIALS.size)
            )
            if ancillary and b"READY=1" in message.splitlines():
                self._on_ready(_CREDENTIALS.unpack(ancillary[0][2])[0])
