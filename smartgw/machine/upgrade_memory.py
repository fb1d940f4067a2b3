"""Refuses an upgrade that would run out of memory, because two gateways run during a handover."""

from collections.abc import Iterator
from pathlib import Path

from smartgw.base.os import resources
from smartgw.client.errors import CommandError


def check_memory(supervisor: int, stop_first: str, root: Path = Path("/")) -> None:
    """Raise CommandError unless a second gateway fits. It passes if `/proc` does not tell.

    Args:
        supervisor: The pid of the machine's supervisor.
        stop_first: Says how to upgrade with downtime instead.
    """
    try:
        needed = _gateway_bytes(supervisor, root / "proc")
        available = resources.available_memory(supervisor, root)
    except OSError, LookupError:
        return
    if needed > available:
        raise CommandError(
            f"the new gateway needs about {needed >> 20} MiB of memory next to the running one, "
            f"but only {available >> 20} MiB are available. The machine was not changed. Free or "
            f"add memory and try again, or upgrade with a short downtime: {stop_first}"
        )


def _gateway_bytes(supervisor: int, proc: Path) -> int:
    """Estimate a new gateway's memory from that of the newest one."""
    gateways = [
        pid
        for pid in _children(supervisor, proc)
        if b"\0smartgw\0serve\0" in (proc / f"{pid}/cmdline").read_bytes()
    ]
    control = _own_bytes(gateways[-1], proc)
    # What a worker holds beyond that is its connections, with which a new worker does not start.
    workers = (min(_own_bytes(pid, proc), control) for pid in _children(gateways[-1], proc))
    # A gateway without workers is a single process, and two need a third more for the same records.
    return control + (sum(workers) or control // 3)


def _children(pid: int, proc: Path) -> Iterator[int]:
    """Yield a process's children, each thread's in the order in which they started."""
    for listing in proc.glob(f"{pid}/task/*/children"):
        yield from map(int, listing.read_bytes().split())


def _own_bytes(pid: int, proc: Path) -> int:
    """Return a process's memory without its program files, which the kernel can read again."""
    sizes = resources.read_sizes(proc / f"{pid}/smaps_rollup")
    return sizes["Pss_Anon"] + sizes["SwapPss"]
