"""Finds how much CPU and memory this process may use, also in a container or a systemd unit.

Source: Documentation/admin-guide/cgroup-v2.rst and cgroup-v1 in the Linux kernel.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_COMPILE_BYTES: Final = 850 << 20
"""The build needs about 450 MiB. The kernel of a 1 GB machine leaves a little more than this."""
_NO_LIMIT: Final = 1 << 50
"""Without a memory limit, cgroup v1 reports a number above this."""
_SIZE: Final = re.compile(r"^(\w+):? +(\d+)( kB)?$", re.MULTILINE)


def cores(root: Path = Path("/")) -> float:
    """Return the number of usable cores. A CPU quota can make it a fraction."""
    limits: list[float] = [len(os.sched_getaffinity(0))]
    for group in _cgroups(root, "cpu"):
        match _numbers(group, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period]:
                limits.append(quota / period)
    return min(limits)


def memory(root: Path = Path("/")) -> int:
    """Return the usable memory in bytes, including what is in use."""
    installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([installed, *memory_limits(root)])


def available_memory(pid: int, root: Path = Path("/")) -> int:
    """Return the bytes that a new child of a process could get. Raises KeyError if unknown."""
    machine = read_sizes(root / "proc/meminfo")
    amounts = [machine["MemAvailable"] + machine["SwapFree"]]
    for group in _cgroups(root, "memory", str(pid)):
        limits = _numbers(group, "memory.max", "memory.limit_in_bytes")
        match limits + _numbers(group, "memory.current", "memory.usage_in_bytes"):
            case [limit, used]:
                sizes = read_sizes(group / "memory.stat")
                # The kernel drops cached files before it runs out. Version 1 names them `total_`.
                cached = (
                    sizes.get(f"total_{name}", sizes.get(name, 0))
                    for name in ("active_file", "inactive_file", "slab_reclaimable")
                )
                amounts.append(max(0, limit - used + sum(cached)))
    return min(amounts)


def read_sizes(path: Path) -> dict[str, int]:
    """Return the bytes by name in a file like `/proc/meminfo`, or nothing if it is unreadable."""
    lines = _SIZE.findall(_read(path))
    return {name: int(number) * (1_024 if unit else 1) for name, number, unit in lines}


def has_memory_to_compile() -> bool:
    """Return whether compiling the data path fits in memory next to a running gateway."""
    return memory() >= _COMPILE_BYTES


def memory_limits(root: Path = Path("/")) -> list[int]:
    """Return the memory limits of the process's cgroup and its ancestors, in bytes."""
    return [
        limit
        for group in _cgroups(root, "memory")
        for limit in _numbers(group, "memory.max", "memory.limit_in_bytes")
        if limit < _NO_LIMIT
    ]


def memory_statistics(limit: int, root: Path = Path("/")) -> Path | None:
    """Return `memory.stat` of the cgroup with this limit, if that limit includes socket buffers.

    Under cgroup v1, it does not.
    """
    for group in _cgroups(root, "memory"):
        if _numbers(group, "memory.max") == [limit]:
            return group / "memory.stat"
    return None


def _cgroups(root: Path, controller: str, process: str = "self") -> Iterator[Path]:
    """Yield the directories of the process's cgroup and its ancestors.

    Some may not exist, because a container sees its own cgroup at the mount point.
    """
    for line in _read(root / "proc" / process / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(path.lstrip("/"))
            for directory in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controllers / directory


def _numbers(group: Path, *names: str) -> list[int]:
    """Return the numbers in a cgroup's files, skipping `max` and `-1`, which mean no limit."""
    return [int(word) for name in names for word in _read(group / name).split() if word.isdigit()]


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
