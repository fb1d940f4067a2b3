"""Simulates machines as network namespaces on one bridge. Requires root and iproute2.

The namespaces are anonymous and disappear with this process. A thread that is `inside` a machine
creates its sockets, threads and child processes there, so each machine has its own loopback device
and port 53.
"""

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator

_CLONE_NEWNET = 0x40000000
"""CLONE_NEWNET of <sched.h>."""
_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: int) -> None:
    if getattr(_libc, name)(*arguments):
        error = ctypes.get_errno()
        raise OSError(error, f"{name}: {os.strerror(error)}")


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


class Machine:
    """A network namespace with a loopback."""

    def __init__(self) -> None:
        before = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        _call("unshare", _CLONE_NEWNET)
        try:
            self._namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
            _ip("link set lo up")
        finally:
            _call("setns", before, _CLONE_NEWNET)
            os.close(before)

    @property
    def path(self) -> str:
        """The namespace path to pass to `ip`."""
        return f"/proc/{os.getpid()}/fd/{self._namespace}"

    @contextlib.contextmanager
    def inside(self) -> Iterator[None]:
        """Run the current thread inside this namespace."""
        before = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        _call("setns", self._namespace, _CLONE_NEWNET)
        try:
            yield
        finally:
            _call("setns", before, _CLONE_NEWNET)
            os.close(before)


class Network:
    """A bridge that machines are added to, each with an address in 10.18.0.0/24.

    Args:
        mtu: The bridge drops larger packets, without an ICMP error.
    """

    addresses = "10.18.0.0/24"

    def __init__(self, mtu: int = 1_500) -> None:
        self._mtu = mtu
        self._bridge = Machine()
        with self._bridge.inside():
            _ip("link add bridge type bridge")
            _ip("link set bridge up")

    def machine(self, *addresses: str) -> Machine:
        """Add a machine with these addresses."""
        return self.connect(Machine(), *addresses)

    def connect(self, new_machine: Machine, *addresses: str) -> Machine:
        """Give an existing machine the interface eth0 with these addresses."""
        port = f"to-{addresses[0].rpartition('.')[2]}"
        with self._bridge.inside():
            _ip(f"link add {port} type veth peer name eth0 netns {new_machine.path}")
            _ip(f"link set {port} mtu {self._mtu} master bridge up")
        with new_machine.inside():
            for address in addresses:
                _ip(f"address add {address}/24 dev eth0")
            _ip("link set eth0 up")
        return new_machine
