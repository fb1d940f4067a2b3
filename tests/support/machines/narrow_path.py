"""Two machines with a path between them that silently drops packets over 1,280 bytes."""

import os
import subprocess

import pytest

from tests.support.machines.internet import can_create_namespaces
from tests.support.machines.networks import Machine, Network
from tests.support.processes.servers import find_binary

NEAR_IPV4 = "10.18.0.1"
FAR_IPV4 = "10.18.0.2"
FAR_IPV6 = "fd18::2"


def narrow_path() -> tuple[Machine, Machine]:
    """Return the near and the far machine. Skips the test if namespaces are unavailable."""
    if os.geteuid() != 0 or not can_create_namespaces():
        pytest.skip("requires root and permission to create namespaces")
    network = Network(mtu=1_280)
    near = network.machine(NEAR_IPV4)
    far = network.machine(FAR_IPV4)
    for machine, address in ((near, "fd18::1"), (far, FAR_IPV6)):
        run_ip(machine, f"address add {address}/64 dev eth0 nodad")
        # A bridge does not check the size of packets that have yet to be segmented.
        run_ip(machine, "link set eth0 gso_max_segs 1")
    return near, far


def run_ip(machine: Machine, arguments: str) -> None:
    with machine.inside():
        subprocess.run([find_binary("ip"), *arguments.split()], check=True)
