"""Thaws frozen disks after the process that froze them has died.

Not even SIGKILL ends a process that waits for a frozen file system, so an interrupted test would
leave its processes behind until the next reboot.
"""

import fcntl
import socket
import subprocess
import sys
from contextlib import suppress

_FITHAW = 0xC0045878


def thaw(descriptor: int) -> None:
    """Thaw the file system of an open file, if it is frozen."""
    with suppress(OSError):
        fcntl.ioctl(descriptor, _FITHAW)


def start_guard() -> socket.socket:
    """Return the socket for `Disk.stalled`. The guard acts when every copy of it is closed.

    Call this outside the test's PID namespace, whose end would also kill the guard.
    """
    ours, theirs = socket.socketpair()
    with theirs:
        subprocess.run(
            ["setsid", "--fork", sys.executable, "-I", __file__], stdin=theirs.fileno(), check=True
        )
    return ours


def _guard(connection: socket.socket) -> None:
    descriptors = []
    while received := socket.recv_fds(connection, bufsize=1, maxfds=1)[1]:
        descriptors += received
    for descriptor in descriptors:
        thaw(descriptor)


if __name__ == "__main__":
    _guard(socket.socket(fileno=sys.stdin.fileno()))
