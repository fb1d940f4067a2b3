"""Detects a server that accepts a connection and then never responds or reports a failure."""

import asyncio
import os
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

HUNG_SECONDS: Final = 30.0
"""How long a server may leave a probe unanswered, not counting its waits for a CPU or a disk."""
_TICK_SECONDS: Final = 1.0
_CONNECT_SECONDS: Final = 5.0
_RESPONSE_BYTES: Final = 64


class Failure(StrEnum):
    """Why a process must be replaced, worded for the log."""

    HUNG = "is not responding"
    REPORTED = "has failed its liveness check because its memory is full"


@dataclass(frozen=True, slots=True)
class Probe:
    """A request that any running server responds to, at a Unix socket or a host and port.

    Attributes:
        failure: How the response of a server that wants to be replaced begins, if it has one.
    """

    address: Path | tuple[str, int]
    request: bytes
    failure: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """The kernel's view of a process.

    Attributes:
        busy: Whether a thread is running, or is waiting for a CPU or a disk.
        cpu_seconds: The CPU time that the process has used so far.
    """

    busy: bool
    cpu_seconds: float

    @classmethod
    def of(cls, pid: int) -> Activity:
        """Read it from /proc. Raises OSError."""
        states = set()
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # the thread has exited
                states.add(_stat_fields(thread)[0])
        user, system = _stat_fields(Path(f"/proc/{pid}"))[11:13]
        cpu_seconds = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
        return cls(busy=bool(states & {b"R", b"D"}), cpu_seconds=cpu_seconds)


def seconds_available(before: Activity, after: Activity, tick: float) -> float:
    """Return how many seconds of a tick a process could have used to respond.

    A busy process is charged only for the CPU time that it got. This catches an endless loop, and
    spares a process on an overloaded machine, which a restart would only slow down further.
    """
    return min(tick, after.cpu_seconds - before.cpu_seconds) if after.busy else tick


async def find_failure(pid: int, probe: Probe) -> Failure | None:
    """Send a probe, and return why the process must be replaced, or None if it is alive.

    A server that cannot be reached is not hung: it may still be loading its data.
    """
    try:
        async with asyncio.timeout(_CONNECT_SECONDS):
            if isinstance(probe.address, Path):
                reader, writer = await asyncio.open_unix_connection(probe.address)
            else:
                reader, writer = await asyncio.open_connection(*probe.address)
        with closing(writer):
            writer.write(probe.request)
            response = await _read_response(pid, reader)
    except OSError:
        return None
    if response is None:
        return Failure.HUNG
    if probe.failure is not None and response.startswith(probe.failure):
        return Failure.REPORTED
    return None


async def _read_response(pid: int, reader: asyncio.StreamReader) -> bytes | None:
    """Return the beginning of the response, or None once the process counts as hung."""
    # Ticks are counted instead of time, because the whole machine may have been suspended.
    silence = 0.0
    before = Activity.of(pid)
    while silence < HUNG_SECONDS:
        with suppress(TimeoutError):
            async with asyncio.timeout(_TICK_SECONDS):
                return await reader.read(_RESPONSE_BYTES)
        after = Activity.of(pid)
        silence += seconds_available(before, after, _TICK_SECONDS)
        before = after
    return None


def _stat_fields(folder: Path) -> list[bytes]:
    """Return the fields after the program's name. See proc_pid_stat(5)."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].split()
