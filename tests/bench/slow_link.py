"""Two network namespaces, joined by a link with a given speed and delay. Requires root.

A relay between two TUN devices emulates the link, because many kernels lack netem.
"""

import contextlib
import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque

from smartgw.base.os.parent import die_with
from tests.support.networks import Machine

NEAR_ADDRESS = "10.19.0.1"
FAR_ADDRESS = "10.19.0.2"
_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001
_BUFFER_SECONDS = 0.1
"""The link drops packets that would wait for longer than this, as a home router does."""


def _device(machine: Machine, address: str, congestion: str) -> int:
    with machine.inside():
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"tun0", _IFF_TUN_NO_PI))
        for command in (
            f"address add {address}/32 dev tun0",
            "link set tun0 txqueuelen 10000 up",
            f"route add 10.19.0.0/24 dev tun0 congctl {congestion}",
        ):
            subprocess.run(["ip", *command.split()], check=True)
    return device


class SlowLink:
    """A link between the machines `near` and `far`, which lasts until this process exits."""

    def __init__(self, congestion: str, *, megabits: float, round_trip: float) -> None:
        """`megabits` is the speed of each direction in Mbit/s. `round_trip` is in seconds."""
        self.near = Machine()
        self.far = Machine()
        context = multiprocessing.get_context("fork")
        self._bytes_per_second = megabits * 125_000
        self._delay = round_trip / 2
        near = _device(self.near, NEAR_ADDRESS, congestion)
        far = _device(self.far, FAR_ADDRESS, congestion)
        for devices in ((near, far), (far, near)):
            context.Process(target=self._relay, args=devices, daemon=True).start()

    def _relay(self, source: int, target: int) -> None:
        die_with(os.getppid())
        os.nice(-10)  # a real link does not slow down when the computer is busy
        in_flight: deque[tuple[float, bytes]] = deque()
        busy_until = 0.0
        while True:
            if in_flight:
                time.sleep(0.001)
            else:
                select.select([source], [], [])
            now = time.monotonic()
            with contextlib.suppress(BlockingIOError):
                while packet := os.read(source, 2_048):
                    if busy_until - now < _BUFFER_SECONDS:
                        busy_until = max(busy_until, now) + len(packet) / self._bytes_per_second
                        in_flight.append((busy_until + self._delay, packet))
            while in_flight and in_flight[0][0] <= now:
                os.write(target, in_flight.popleft()[1])
