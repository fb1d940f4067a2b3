"""Reads CPU time, memory use and machine load from /proc."""

import os
import re
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

_TICKS = os.sysconf("SC_CLK_TCK")


def tree(pid: int) -> list[int]:
    """Return the PIDs of a process and all its live descendants."""
    pids = [pid]
    for parent in pids:
        try:
            tasks = os.listdir(f"/proc/{parent}/task")
            for task in tasks:
                text = Path(f"/proc/{parent}/task/{task}/children").read_text()
                pids.extend(int(word) for word in text.split())
        except OSError:
            continue
    return pids


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of all threads of these processes, from schedstat."""
    total = 0
    for pid in pids:
        try:
            for task in os.listdir(f"/proc/{pid}/task"):
                total += int(Path(f"/proc/{pid}/task/{task}/schedstat").read_text().split()[0])
        except OSError:
            continue
    return total / 1e9


def wakeups(pid: int) -> int:
    """Return how often the threads of a process have gone to sleep. Preemptions do not count."""
    text = "".join(path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/status"))
    return sum(map(int, re.findall(r"^voluntary_ctxt_switches:\s+(\d+)", text, re.MULTILINE)))


@dataclass(frozen=True, slots=True)
class Memory:
    """The memory of a process tree in MiB. PSS counts shared pages only once."""

    rss: float
    pss: float


def memory(pid: int, *, descendants: bool = True) -> Memory:
    """The memory of a process and, by default, of its descendants."""
    sums = {"Rss": 0, "Pss": 0}
    for process_id in tree(pid) if descendants else [pid]:
        try:
            text = Path(f"/proc/{process_id}/smaps_rollup").read_text()
        except OSError:
            continue
        for name, value in re.findall(r"^(Rss|Pss):\s+(\d+) kB", text, re.MULTILINE):
            sums[name] += int(value)
    return Memory(sums["Rss"] / 1024, sums["Pss"] / 1024)


def busy_seconds(stat: str) -> float:
    """Return the non-idle CPU time of all cores, given the text of /proc/stat.

    Time stolen by the hypervisor counts as busy, because it was unavailable to us.
    """
    user, nice, system, _idle, _iowait, irq, softirq, steal = map(
        int, stat.partition("\n")[0].split()[1:9]
    )
    return (user + nice + system + irq + softirq + steal) / _TICKS


class Meter:
    """Measures the CPU time of the proxy and of unrelated processes, from creation to `read`.

    `benchmark_pids` are the roots of the benchmark's other process trees. Exited children also
    count as part of the benchmark.
    """

    def __init__(self, proxy: int, benchmark_pids: Iterable[int]) -> None:
        self._proxy = proxy
        self._benchmark_pids = tuple(benchmark_pids)
        self._start = self._now()

    def read(self) -> tuple[float, float, float]:
        """Return the proxy's CPU seconds, the cores it used, and the cores other processes used."""
        proxy, benchmark_cpu, busy, wall = (
            after - before for after, before in zip(self._now(), self._start, strict=True)
        )
        return proxy, proxy / wall, max(0.0, (busy - benchmark_cpu - proxy) / wall)

    def _now(self) -> tuple[float, float, float, float]:
        times = os.times()
        benchmark_cpu = sum(times[:4]) + cpu_seconds(
            pid for root in self._benchmark_pids for pid in tree(root)
        )
        proxy = cpu_seconds(tree(self._proxy))
        return proxy, benchmark_cpu, busy_seconds(Path("/proc/stat").read_text()), time.monotonic()


def wait_quiet(timeout: float, max_cores: float) -> None:
    """Wait up to `timeout` seconds until at most `max_cores` cores are busy."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        before, start = busy_seconds(Path("/proc/stat").read_text()), time.monotonic()
        time.sleep(0.1)
        after = busy_seconds(Path("/proc/stat").read_text())
        if (after - before) / (time.monotonic() - start) <= max_cores:
            return
