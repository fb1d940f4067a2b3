"""Runs real workers as tasks of the test's event loop, connected by their real channels."""

import asyncio
import logging
import os
import signal
import socket
from collections.abc import Sequence
from typing import cast
from unittest.mock import patch

from smartgw.control.workers.data_plane import DataPlane
from smartgw.proxy.worker.channel import LIMIT_TABLE, Configure, Descriptors
from smartgw.proxy.worker.data_plane import LocalDataPlane, ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.main import Worker
from smartgw.settings.gateway import Settings
from smartgw.transport.listeners import ListeningSocket
from smartgw.transport.upstream.dialer import ChallengeFields


class _GuestWorker(Worker):
    """Leaves alone what it shares with the control plane: logging, garbage collection and jobs."""

    def _configure(self, message: Configure) -> None:
        with (
            patch.object(logging.getLogger(), "setLevel"),
            patch("smartgw.base.os.memory.tune_for_traffic"),
        ):
            super()._configure(message)

    def _report(self, plane: LocalDataPlane) -> None:
        with patch("smartgw.proxy.worker.main.failing_jobs", tuple):
            super()._report(plane)


class WorkerTask:
    """A `WorkerProcess` without a process."""

    def __init__(self, descriptors: Descriptors) -> None:
        self.pid = os.getpid()
        self.channel, theirs = socket.socketpair()
        copies = [(name, os.dup(descriptor)) for name, descriptor in descriptors]
        self._limit_table = dict(copies).get(LIMIT_TABLE)
        self.worker = _GuestWorker(copies)
        self._task = asyncio.create_task(self._run(theirs))

    async def _run(self, channel: socket.socket) -> None:
        try:
            await self.worker.run(channel)
        finally:
            for listener in self.worker._listeners:
                listener.close()
            if self._limit_table is not None:
                os.close(self._limit_table)

    def kill(self) -> None:
        self.worker._stop()

    async def wait(self) -> int:
        await asyncio.shield(self._task)
        return -signal.SIGKILL


class TaskLauncher:
    """A `Launcher` of `WorkerTask`s."""

    async def launch(self, descriptors: Descriptors) -> WorkerTask:
        return WorkerTask(descriptors)


def worker_of(plane: DataPlane) -> LocalDataPlane:
    """Return the data plane of the first worker that a `TaskLauncher` has started."""
    worker = cast("WorkerTask", plane.slots[0]._process).worker._plane
    assert worker is not None, "not started"
    return worker


class InProcessPlane(DataPlane):
    """A data plane without the rest of a gateway."""

    def __init__(
        self,
        settings: Settings,
        listeners: Sequence[ListeningSocket],
        process: ProcessConfig,
        challenge: ChallengeFields | None = None,
    ) -> None:
        super().__init__(settings, listeners, process, TaskLauncher(), challenge=challenge)

    @property
    def worker(self) -> LocalDataPlane:
        return worker_of(self)

    async def serve(self) -> None:
        """Start the workers, and wait until they accept clients."""
        with patch("smartgw.base.os.memory.tune_for_traffic"):
            self.local.start()
        await self.run_drain_step(DrainStep.RESUME)
        await self.start()

    async def close(self) -> None:
        await self.stop()
        await self.local.stop()
