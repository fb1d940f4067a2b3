"""A worker process, which serves traffic.

The worker applies messages from the control process and exits when that process does.
"""

import asyncio
import contextlib
import logging
import resource
import socket
import time
from dataclasses import replace
from functools import partial

from smartgw.base.os import memory
from smartgw.proxy.worker.channel import (
    LIMIT_TABLE,
    Ack,
    CallRequest,
    CallResponse,
    Channel,
    Configure,
    Descriptors,
    Message,
    Publication,
    Signal,
    WorkerReport,
)
from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.table_updater import POLL_SECONDS
from smartgw.proxy.worker.topics import APPLIED_BARRIER, APPS
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import export_counters
from smartgw.telemetry.readiness import FILL_SECONDS
from smartgw.transport.listeners import ListeningSocket, address_of
from smartgw_hosts.tasks import Tasks, failing_jobs
from smartgw_hosts.ticks import until_tick

REPORT_INTERVAL_SECONDS = 1.0
_LAG_INTERVAL_SECONDS = 0.5
PAUSE_SECONDS = 0.001
"""Pause between parts of an app update, so that requests can be served."""

_log = logging.getLogger(__name__)


def _listener(name: str, fd: int) -> ListeningSocket:
    sock = socket.socket(fileno=fd)
    sock.setblocking(False)
    return ListeningSocket(name, address_of(sock), sock)


class Worker:
    """Passes the control process's messages to a data plane until it receives STOP."""

    def __init__(self, descriptors: Descriptors) -> None:
        self._listeners = [_listener(name, fd) for name, fd in descriptors if name != LIMIT_TABLE]
        self._limit_table = dict(descriptors).get(LIMIT_TABLE)
        self._channel = Channel(self._receive, self._stop)
        self._plane: LocalDataPlane | None = None
        # Bounded by a single read, because the channel is paused while messages are queued.
        self._messages: asyncio.Queue[Message] = asyncio.Queue()
        self._reported_filling = False
        self._lag = 0.0
        self._tasks = Tasks()
        self._accept_task: asyncio.Task[None] | None = None
        self._deferred: dict[str, object] = {}
        self._deferred_ack: Ack | None = None
        self._deferred_task: asyncio.Task[None] | None = None

    async def run(self, sock: socket.socket) -> None:
        """Serve traffic. `sock` is the worker's end of the channel."""
        await self._channel.connect(sock)
        try:
            # One at a time, so that no message overtakes an earlier one.
            while (message := await self._messages.get()) is not Signal.STOP:
                await self._handle(message)
                if self._plane and self._plane.routes.table.filling and not self._reported_filling:
                    self._report(self._plane)
                if self._messages.empty():
                    self._channel.set_reading_paused(False)
        finally:
            await self._tasks.stop()
            if self._plane is not None:
                await self._plane.stop()
                self._report(self._plane)  # includes the requests aborted by the shutdown
            self._channel.close()
            # The channel is flushed in the next iteration of the loop.
            await asyncio.sleep(0.05)

    def _receive(self, message: Message) -> None:
        self._messages.put_nowait(message)
        self._channel.set_reading_paused(True)

    def _stop(self) -> None:
        self._messages.put_nowait(Signal.STOP)

    async def _handle(self, message: Message) -> None:
        if isinstance(message, Configure):
            self._configure(message)
            return
        plane = self._plane
        assert plane is not None, "the first message must be Configure"
        changes = plane.routes.changes
        match message:
            case Publication(name, value, deferred=True):
                self._deferred[name] = value
                self._start_deferred(plane)
            case Publication(name, value):
                plane.handlers.dispatch(name, value)
                # Yield to requests, unless the initial state is still loading and there is no
                # traffic yet.
                await asyncio.sleep(PAUSE_SECONDS if name == APPS.name and changes.loaded else 0)
            case Ack(APPLIED_BARRIER.name) if self._deferred_task is not None or not changes.idle:
                self._deferred_ack = message
                self._start_deferred(plane)
            case Ack():
                self._channel.send(message)
            case CallRequest(name, argument, number):
                response = await plane.handlers.dispatch_async(name, argument)
                self._channel.send(CallResponse(number, response))
            case DrainStep():
                if self._accept_task is not None:
                    await self._accept_task
                await plane.listeners.run_drain_step(message)
            case Signal.ACCEPT | Signal.STAND_BY:
                if (
                    self._deferred_task is not None
                ):  # the deferred topics are part of the first state
                    await self._deferred_task
                if message is Signal.ACCEPT:
                    self._accept_task = self._tasks.once(self._accept(plane), name="accept")
                else:
                    self._channel.send(Signal.STARTED)
            case Signal.REPORT:
                self._report(plane)

    def _configure(self, message: Configure) -> None:
        settings = Settings.model_validate(message.settings)
        logging.getLogger().setLevel(settings.log.level.upper())
        if self._plane is not None:
            self._plane.reload(settings, message.api)
            return
        process = replace(message.process, limit_table=self._limit_table)
        self._plane = LocalDataPlane(
            settings, self._listeners, process, control=self._channel, api=message.api
        )
        self._plane.start()
        self._tasks.every(
            REPORT_INTERVAL_SECONDS, partial(self._report, self._plane), name="reports"
        )
        self._tasks.supervise(partial(self._measure_lag, self._plane), name="event loop lag")

    def _start_deferred(self, plane: LocalDataPlane) -> None:
        if self._deferred_task is None:
            self._deferred_task = self._tasks.once(self._run_deferred(plane), name="deferred")

    async def _run_deferred(self, plane: LocalDataPlane) -> None:
        """Handle messages that must wait for rules to compile, without blocking later ones."""
        try:
            while self._deferred or self._deferred_ack:
                values, self._deferred = self._deferred, {}
                ack, self._deferred_ack = self._deferred_ack, None
                if not plane.routes.changes.idle:
                    await plane.routes.wait_until_applied()
                for name, value in values.items():
                    await plane.handlers.dispatch_async(name, value)
                if ack is not None:
                    self._channel.send(ack)
        except Exception:  # exit, so that this worker is replaced
            _log.exception("the worker cannot apply a rollout")
            self._stop()
        finally:
            self._deferred_task = None

    async def _accept(self, plane: LocalDataPlane) -> None:
        """Accept clients once the routing table is loaded, or after a timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FILL_SECONDS):
                while plane.routes.table.filling:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_SECONDS)
        try:
            await plane.listeners.accept()
        except Exception:  # exit, so that this worker is replaced
            _log.exception("the worker cannot accept clients")
            self._stop()
        else:
            self._channel.send(Signal.STARTED)

    async def _measure_lag(self, plane: LocalDataPlane) -> None:
        while True:
            now = time.monotonic()
            delay = until_tick(_LAG_INTERVAL_SECONDS, now)
            await asyncio.sleep(delay)
            if plane.listeners.server.accepting:  # loading the first state delays nobody
                self._lag = max(self._lag, time.monotonic() - now - delay)

    def _report(self, plane: LocalDataPlane) -> None:
        usage = resource.getrusage(resource.RUSAGE_SELF)
        self._reported_filling = plane.routes.table.filling
        report = WorkerReport(
            counters=export_counters(plane.counters),
            traffic=plane.take_traffic(),
            connections=plane.listeners.server.accepted,
            log_written=plane.log.written,
            log_dropped=plane.log.dropped,
            filling=self._reported_filling,
            memory=memory.resident(),
            cpu=usage.ru_utime + usage.ru_stime,
            fullness=plane.listeners.server.overload.fullness(),
            failing_jobs=tuple(failing_jobs()),
            lag=self._lag,
        )
        self._lag = 0.0
        self._channel.send(report)
