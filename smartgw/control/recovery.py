"""Replaces a worker that stays full, whatever has filled it.

The record of a replacement is kept in `state.dir`, so that it outlasts a restart of the gateway.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter

from smartgw.base.os.saved_value import SavedValue
from smartgw.control.health.problems import MEMORY_FULL, PROCESS_REPLACED
from smartgw.control.workers.data_plane import DataPlane
from smartgw.telemetry.problem import Finding
from smartgw.transport.downstream.fullness import FullCause, Fullness

FILE_NAME: Final = "replacements.json"
_STUCK_SECONDS: Final = 3.0
"""A shorter refusal is an ordinary response to a burst, and leaves the gateway ready."""
REPLACE_SECONDS: Final = 12.0
"""The wait before a replacement that will help. It includes a full garbage collection."""
_LAST_ATTEMPT_SECONDS: Final = 600.0
"""The wait before a replacement that is unlikely to help, in case we have misjudged the cause."""
_REPORT_SECONDS: Final = 3_600.0
_REMEMBER_SECONDS: Final = 86_400.0
_MAX_REMEMBERED: Final = 200

_REASONS: Final = {
    FullCause.CONNECTIONS: "many clients held connections",
    FullCause.CONFIGURATION: "it needs that much for its code, apps and hosts alone",
    FullCause.UNKNOWN: "closing connections did not free enough",
}

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Replacement:
    """A process that was replaced.

    Attributes:
        time: The Unix time.
        process: The worker's number. Versions up to 0.2.0 stored 0 for a gateway's only process.
    """

    time: float
    process: int
    fullness: Fullness


_RECORDS: Final = TypeAdapter(list[Replacement])


def replacement_delay(process: int, cause: FullCause, earlier: Sequence[Replacement]) -> float:
    """Return how many seconds a process may stay full, given the last day's replacements.

    A replacement that is unlikely to help doubles the wait for the next, so there is no loop.
    """
    if cause is FullCause.UNKNOWN:
        return REPLACE_SECONDS
    attempts = sum(
        item.process == process and item.fullness.cause is not FullCause.UNKNOWN for item in earlier
    )
    return _LAST_ATTEMPT_SECONDS * 2.0**attempts


class MemoryRecovery:
    """Decides which processes to replace. Call `check` every second.

    Args:
        state_dir: The gateway's `state.dir`. Without one, a new gateway knows of no replacement.
        end_probation: Called before a replacement, so that it does not count as a crash. Otherwise
            whoever can fill a process could make the gateway reject its latest change.
    """

    def __init__(self, state_dir: Path | None, end_probation: Callable[[], None]) -> None:
        self._end_probation = end_probation
        self._file = SavedValue[list[Replacement]](
            None if state_dir is None else state_dir / FILE_NAME,
            "the replaced processes",
            default=[],
            decode=_RECORDS.validate_json,
            encode=_RECORDS.dump_json,
            sync=False,
        )
        self._replacements = self._file.load()
        self._stuck: Mapping[int, Fullness] = {}

    async def check(self, plane: DataPlane, wall_time: float) -> None:
        """Replace the processes that have been full for too long."""
        full = plane.full_processes()
        # A gateway that is full of clients stays ready. Otherwise a crowd could make a load
        # balancer drop every gateway.
        self._stuck = {
            process: fullness
            for process, fullness in full.items()
            if fullness.seconds >= _STUCK_SECONDS and fullness.cause is not FullCause.CONNECTIONS
        }
        self._replacements = self._since(wall_time - _REMEMBER_SECONDS)[-_MAX_REMEMBERED:]
        due = {
            process: Replacement(wall_time, process, fullness)
            for process, fullness in full.items()
            if fullness.seconds >= replacement_delay(process, fullness.cause, self._replacements)
        }
        if not due:
            return
        self._end_probation()
        for process, replacement in due.items():
            _log.error("%s; replacing it", _describe(process, replacement.fullness))
            self._replacements.append(replacement)
            plane.replace_worker(process)
        self._file.save([*self._replacements])
        await self._file.flush()

    async def close(self) -> None:
        """Leave the file to the next process."""
        await self._file.close()

    def missing(self) -> list[str]:
        """Return why the gateway is not ready."""
        return [f"memory: {_name(process)} is full" for process in self._stuck]

    def findings(self, wall_time: float) -> Iterator[Finding]:
        """Yield the processes that are full now, and the last hour's replacements."""
        if self._stuck:
            process, fullness = next(iter(self._stuck.items()))
            facts = {"why": _describe(process, fullness), "next": _advice(fullness)}
            yield Finding(MEMORY_FULL, facts)
        if recent := self._since(wall_time - _REPORT_SECONDS):
            last = recent[-1]
            times = "once" if len(recent) == 1 else f"{len(recent)} times"
            why = _describe(last.process, last.fullness)
            yield Finding(PROCESS_REPLACED, {"times": times, "why": why})

    def _since(self, wall_time: float) -> list[Replacement]:
        return [item for item in self._replacements if item.time > wall_time]


def _name(process: int) -> str:
    return f"worker {process}" if process else "the gateway process"


def _describe(process: int, fullness: Fullness) -> str:
    return (
        f"{_name(process)} refused all new connections at {fullness.used >> 20} MiB of its "
        f"{fullness.limit >> 20} MiB memory limit, because {_REASONS[fullness.cause]}"
    )


def _advice(fullness: Fullness) -> str:
    if fullness.cause is FullCause.CONFIGURATION:
        return (
            "A restart would not help. Give the gateway more memory, or raise limits.memory_mib if "
            f"it is set, so that each process gets about {2 * fullness.used >> 20} MiB. If there "
            "are several workers, using fewer also gives each more."
        )
    return "Wait a few seconds for the worker to be replaced."
