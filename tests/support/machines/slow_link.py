"""Emulates network links with a given speed, delay and packet loss. Requires root.

A relay process copies packets between TUN devices, because many kernels lack netem. Links last
until the process that created them exits.
"""

import contextlib
import fcntl
import os
import random
import select
import struct
import subprocess
import sys
import time
from collections import deque
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path

from smartgw.base.os.parent import die_with
from tests.support.machines.networks import Machine
from tests.support.paths import REPO

NEAR_ADDRESS = "10.19.0.1"
FAR_ADDRESS = "10.19.0.2"
_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001
_relays: list[subprocess.Popen[bytes]] = []
"""Keeps the relays referenced, because Python warns when it collects a running process."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """The properties of a link. Both directions are the same.

    Attributes:
        megabits: The speed, in Mbit/s.
        round_trip: The round trip time of the idle link, in seconds.
        queue: The link drops packets that would wait for more seconds than this, as a router does.
        loss: The share of packets that are dropped at random.
    """

    megabits: float
    round_trip: float
    queue: float = 0.1
    loss: float = 0.0


class SlowLink:
    """A link between two new machines, `near` and `far`."""

    def __init__(self, congestion: str, conditions: Conditions) -> None:
        self.near = Machine()
        self.far = Machine()
        near = _open_device(self.near)
        far = _open_device(self.far)
        _ip(self.near, f"address add {NEAR_ADDRESS}/32 dev tun0")
        _ip(self.far, f"address add {FAR_ADDRESS}/32 dev tun0")
        self.set_congestion(congestion)
        _start_relay(near, far, conditions)
        _start_relay(far, near, conditions)

    def set_congestion(self, algorithm: str, *, locked: bool = False) -> None:
        """Set the congestion control of new connections, whatever this computer's default is.

        Args:
            algorithm: The kernel's name for it, such as `cubic`.
            locked: Whether the kernel refuses when a program asks for another algorithm.
        """
        setting = f"lock {algorithm}" if locked else algorithm
        for machine in (self.near, self.far):
            _ip(machine, f"route replace 10.19.0.0/24 dev tun0 congctl {setting}")

    def bytes_carried(self) -> int:
        """Return how many bytes have crossed the link, in both directions together."""
        with self.near.inside():
            counters = Path("/proc/thread-self/net/dev").read_text().partition("tun0:")[2].split()
        received, sent = counters[0], counters[8]
        return int(received) + int(sent)


def make_slow_router(machine: Machine, conditions: Conditions) -> None:
    """Make a machine forward the packets that arrive on eth0, after they have crossed a link."""
    device = _open_device(machine)
    with machine.inside():
        settings = Path("/proc/sys/net/ipv4")
        (settings / "ip_forward").write_text("1")
        # Packets come back on tun0, which is not the route to their sender.
        for name in ("all", "tun0"):
            (settings / "conf" / name / "rp_filter").write_text("0")
    _ip(machine, "route add default dev tun0 table 100")
    _ip(machine, "rule add iif eth0 table 100")
    _start_relay(device, device, conditions)


def _ip(machine: Machine, command: str) -> None:
    with machine.inside():
        subprocess.run(["ip", *command.split()], check=True)


def _open_device(machine: Machine) -> int:
    with machine.inside():
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"tun0", _IFF_TUN_NO_PI))
    _ip(machine, "link set tun0 txqueuelen 10000 up")
    return device


def _start_relay(source: int, target: int, conditions: Conditions) -> None:
    # A plain fork would keep this process's pipes open, and a machine powers off when one closes.
    relay = subprocess.Popen(
        [sys.executable, "-m", __name__, *map(str, (source, target, *astuple(conditions)))],
        cwd=REPO,
        pass_fds=(source, target),
        preexec_fn=partial(die_with, os.getpid()),
    )
    _relays.append(relay)


def _relay(source: int, target: int, conditions: Conditions) -> None:
    os.nice(-10)  # a real link does not slow down when the computer is busy
    bytes_per_second = conditions.megabits * 125_000
    delay = conditions.round_trip / 2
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
                has_room = busy_until - now < conditions.queue
                if has_room and random.random() >= conditions.loss:
                    busy_until = max(busy_until, now) + len(packet) / bytes_per_second
                    in_flight.append((busy_until + delay, packet))
        while in_flight and in_flight[0][0] <= now:
            os.write(target, in_flight.popleft()[1])


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        _relay(int(sys.argv[1]), int(sys.argv[2]), Conditions(*map(float, sys.argv[3:])))
