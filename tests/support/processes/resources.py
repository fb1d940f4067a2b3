"""CPU pinning and resource measurements for tests and benchmarks.

The gateway runs alone on one core and the load runs on another. Memory, file descriptors and CPU
time are read from the kernel.
"""

import contextlib
import os
import resource
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.bench.proc import busy_seconds, cpu_seconds, tree
from tests.bench.rig import on_core
from tests.support.clients.paced_load import Phase
from tests.support.gateways.gateway import Cluster, Config, Gateway
from tests.support.gateways.generations import file_descriptors

MIB = 1 << 20
_FILES = 1 << 17


def choose_cores() -> tuple[int, int]:
    """Return the gateway's core and the core for everything else, which may be the same."""
    cores = sorted(os.sched_getaffinity(0))
    return cores[-1], cores[0]


@contextlib.contextmanager
def pinned_gateway(
    cluster: Cluster, changes: Config | None = None, kind: type[Gateway] = Gateway
) -> Iterator[Gateway]:
    """Run a gateway with top priority on a dedicated core, and move this process to another.

    Several workers and the control process may use all cores, as they would in production.
    """
    gateway_core, load_core = choose_cores()
    all_cores = os.sched_getaffinity(0)
    has_workers = "workers" in str((changes or {}).get("processes"))
    with contextlib.nullcontext() if has_workers else on_core(gateway_core):
        gateway = kind(cluster, changes)
        cluster.gateways.append(gateway)
        gateway.start()
    os.sched_setaffinity(0, {load_core})
    if not has_workers:
        os.sched_setaffinity(gateway.pid, all_cores)
        with contextlib.suppress(OSError):
            # Exclude the threads that it starts, which would otherwise not share the core fairly
            # with its event loop.
            policy = os.SCHED_RR | os.SCHED_RESET_ON_FORK
            os.sched_setscheduler(gateway.worker_pid, policy, os.sched_param(1))
    prioritize(gateway.pid)
    yield gateway


def prioritize(pid: int) -> None:
    """Give a session top priority so that other load on the machine is not measured.

    With autogroup scheduling, a process's priority only applies within its session.
    """
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text("-20")
    with contextlib.suppress(OSError):
        for process_id in tree(pid):
            os.setpriority(os.PRIO_PROCESS, process_id, -15)


def raise_file_limit() -> int:
    """Raise the file descriptor limit as far as possible and return the new limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for files in (
        max(hard, _FILES),
        hard,
    ):  # the first value needs permission to raise the hard limit
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
            return files
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def resident(gateway: Gateway) -> int:
    """Return the total RSS of the gateway's processes. Shared pages count once per process."""
    total = 0
    for pid in tree(gateway.pid):
        with contextlib.suppress(OSError):
            # Avoid smaps, because reading it stalls the target process.
            total += int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return total * resource.getpagesize()


def cpu(gateway: Gateway) -> float:
    """Return the CPU seconds used so far by all of the gateway's processes."""
    return cpu_seconds(tree(gateway.pid))


def descriptors(gateway: Gateway) -> int:
    """Return the number of file descriptors that the gateway's processes have open."""
    total = 0
    for pid in tree(gateway.pid):
        with contextlib.suppress(OSError):
            total += file_descriptors(pid)
    return total


def metrics(gateway: Gateway) -> dict[str, float]:
    """Return every sample from /metrics, keyed by its name and labels."""
    status, body = gateway.internal("/metrics")
    assert status == 200, body
    return parse_metrics(body)


def parse_metrics(body: bytes) -> dict[str, float]:
    """Return every sample of a scrape, keyed by its name and labels."""
    lines = (line for line in body.decode().splitlines() if line and not line.startswith("#"))
    return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines)}


@dataclass(frozen=True, slots=True)
class Load:
    """Average cores used by the control process, its workers, and all other processes."""

    control: float
    workers: float
    others: float


class Meter:
    """Measures CPU usage from its creation until `read` is called."""

    def __init__(self, gateway: Gateway) -> None:
        self._pid = gateway.pid
        self._start = self._now()

    def read(self) -> Load:
        """Return the load since the meter was created."""
        control, workers, busy, wall = (
            after - before for after, before in zip(self._now(), self._start, strict=True)
        )
        others = max(0.0, busy - control - workers)
        return Load(control / wall, workers / wall, others / wall)

    def _now(self) -> tuple[float, float, float, float]:
        control, *workers = tree(self._pid)
        busy = busy_seconds(Path("/proc/stat").read_text())
        return cpu_seconds([control]), cpu_seconds(workers), busy, time.monotonic()


def format_change(before: Phase, during: Phase) -> str:
    """Format a comparison of two phases."""
    times = during.p99 / before.p99 if before.p99 else 0.0
    return f"p99 {before.p99:.2f} -> {during.p99:.2f} ms ({times:.2f}x), lost {during.lost}"


class PeakMemory:
    """Tracks a gateway's peak memory across samples."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.start = self.highest = resident(gateway)

    def sample(self) -> None:
        """Take another sample."""
        self.highest = max(self.highest, resident(self._gateway))

    @property
    def growth_mib(self) -> float:
        """The peak growth since the start, in MiB."""
        return (self.highest - self.start) / MIB
