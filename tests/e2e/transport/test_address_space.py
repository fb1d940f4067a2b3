"""A gateway reserves no address space that `ulimit -v` would then deny to its traffic."""

from pathlib import Path

import pytest

from tests.support.gateways.gateway import Cluster, Gateway
from tests.support.gateways.generations import workers

ARENA_BYTES = 64 << 20


class UnforkedGateway(Gateway):
    """A gateway that inherits no memory from the fork server."""

    def command(self) -> list[str]:
        return ["env", *super().command()]


def count_thread_arenas(pid: int) -> int:
    """Count the large inaccessible mappings with which glibc reserves a heap for a thread."""
    count = 0
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        addresses, permissions = line.split()[:2]
        start, end = (int(address, 16) for address in addresses.split("-"))
        if permissions == "---p" and ARENA_BYTES // 2 < end - start <= ARENA_BYTES:
            count += 1
    return count


@pytest.mark.slow
def test_threads_share_one_heap(cluster: Cluster) -> None:
    gateway = UnforkedGateway(cluster, {"processes": {"workers": 2}}).start()
    try:
        pids = [gateway.pid, *(worker["pid"] for worker in workers(gateway))]
        assert [count_thread_arenas(pid) for pid in pids] == [0, 0, 0]
    finally:
        gateway.stop()
