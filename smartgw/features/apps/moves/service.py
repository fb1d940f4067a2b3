"""Confirms to the other gateways that a moving app has no more writes in flight here."""

import asyncio
import json
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from smartgw.base.os import disk
from smartgw.control.context import Context
from smartgw.features.apps.moves.confirmations import draining_digests, ended_by_digest
from smartgw.features.apps.queries import MOVING
from smartgw.proxy.worker.topics import DRAINED_APPS
from smartgw.routing.clusters.placement import DrainedApp
from smartgw_hosts.tasks import Tasks

_POLL_SECONDS: Final = 0.05
CRASH_SECONDS: Final = 10.0
"""Seconds that hosts get to finish the writes of a crashed process, of which there is no record."""
_EXIT_SECONDS: Final = 10.0
"""Seconds that a process may need to exit after its drain."""


class Predecessor(NamedTuple):
    """An earlier process of this gateway, which finishes its requests after a handover.

    Attributes:
        pid: Its process id, or 0 if that is unknown.
        namespace: The PID namespace in which `pid` is valid.
        until: The Unix time by which its drain must have ended.
    """

    pid: int
    namespace: str
    until: float

    def may_be_running(self, now: float) -> bool:
        """Return False if the process has certainly exited."""
        if self.pid and self.namespace == _pid_namespace():
            try:
                os.kill(self.pid, 0)
            except OSError:
                return False
        return now < self.until


def _pid_namespace() -> str:
    with suppress(OSError):
        return os.readlink("/proc/self/ns/pid")
    return ""


def _has_drained(drained: Mapping[str, DrainedApp], app_id: str, owner_epoch: int) -> bool:
    return app_id in drained and drained[app_id].owner_epoch == owner_epoch


class DrainReporter:
    """Lists a moving app in this gateway's reports until every process has drained its writes.

    A replaced process sends no reports, but still applies changes. It lists the apps that it has
    drained in a file next to the handover socket, so that its other streams do not delay a move.
    If it cannot, its successor waits until it has exited.
    """

    def __init__(self, context: Context, tasks: Tasks) -> None:
        self._context = context
        self._drained: dict[str, DrainedApp] = {}
        self._predecessors: list[Predecessor] = []
        self._unknown_until = 0.0
        self._own_file: Path | None = None
        self._tasks = tasks
        context.heartbeat.reporters.append(self._report_fields)

    def update(self) -> None:
        """Follow a change of the shared state."""
        moving, before = self._moving(), self._drained
        self._drained = {
            app_id: app for app_id, app in before.items() if moving.get(app_id) == app.owner_epoch
        }
        if self._own_file is not None and self._drained != before:
            self._report()  # An app whose deletion marker is gone repeats its epochs.
        if self._draining() and not self._tasks.running("move drains"):
            self._tasks.supervise(self._poll, name="move drains")

    def record_crash(self) -> None:
        """Delay confirmations, because a process has died with an unknown number of writes."""
        self._unknown_until = time.monotonic() + CRASH_SECONDS

    def close(self) -> None:
        """Remove the file in which this process reports to the next."""
        if self._own_file is not None:
            self._writer.submit(self._own_file.unlink)
            self._writer.wait()

    @cached_property
    def _writer(self) -> disk.WriterThread:
        """Writes the files of a handover. Errors are ignored, because they only delay a move."""
        return disk.WriterThread("moves")

    def hand_over(self) -> None:
        """Report to the next process from now on."""
        self._own_file = self._file_of(os.getpid(), _pid_namespace())
        self._report()

    def processes(self) -> list[tuple[int, str]]:
        """Return the id and PID namespace of this process and of its running predecessors."""
        earlier = [(item.pid, item.namespace) for item in self._running_predecessors()]
        return [(os.getpid(), _pid_namespace()), *earlier]

    def succeed(self, processes: Iterable[Any]) -> None:
        """Confirm a move only after these `processes` of the previous gateway have drained it."""
        config = self._context.settings.processes
        until = time.time() + max(config.drain_timeout, config.stream_drain_timeout) + _EXIT_SECONDS
        self._predecessors = [Predecessor(pid, namespace, until) for pid, namespace in processes]
        self._drained = {}
        self.update()

    def has_predecessor(self) -> bool:
        """Return whether an earlier process of this gateway may still be running."""
        return bool(self._running_predecessors())

    def _running_predecessors(self) -> list[Predecessor]:
        now = time.time()
        for item in [item for item in self._predecessors if not item.may_be_running(now)]:
            self._predecessors.remove(item)
            # A crash leaves the file behind.
            self._writer.submit(self._file_of(item.pid, item.namespace).unlink)
        return self._predecessors

    def _file_of(self, pid: int, namespace: str) -> Path:
        number = "".join(filter(str.isdigit, namespace))
        return Path(f"{self._context.settings.processes.handover_socket}.drained-{number}-{pid}")

    def _drained_by(self, predecessor: Predecessor) -> dict[str, DrainedApp] | None:
        """Return a predecessor's `DRAINED_APPS`, or None if its file is missing or incomplete."""
        try:
            apps = json.loads(self._file_of(predecessor.pid, predecessor.namespace).read_text())
        except OSError, ValueError:
            return None
        return {app_id: DrainedApp(*fields) for app_id, fields in apps.items()}

    def _report_fields(self) -> dict[str, Any]:
        return {
            "draining": draining_digests(self._draining()),
            "ended_writes": ended_by_digest(self._drained),
        }

    def _report(self) -> None:
        if self._own_file is None:
            self._context.heartbeat.report_now()
        else:
            self._writer.submit(partial(self._own_file.write_text, json.dumps(self._drained)))
            self._writer.wait()

    def _moving(self) -> Mapping[str, int]:
        return dict(self._context.state.index(MOVING).items())

    def _draining(self) -> list[str]:
        return [
            app_id
            for app_id, epoch in self._moving().items()
            if not _has_drained(self._drained, app_id, epoch)
        ]

    async def _poll(self) -> None:
        while self._draining():
            answers = await self._context.data_plane.call_all(DRAINED_APPS, None)
            answers += map(self._drained_by, self._running_predecessors())
            before = self._draining()
            if time.monotonic() >= self._unknown_until:
                for app_id, epoch in self._moving().items():
                    if all(answer and _has_drained(answer, app_id, epoch) for answer in answers):
                        ended = sum(answer[app_id].ended_writes for answer in answers if answer)
                        self._drained[app_id] = DrainedApp(epoch, ended)
            if self._draining() != before:
                self._report()
            await asyncio.sleep(_POLL_SECONDS)
