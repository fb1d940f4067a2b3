"""Runs each Python plugin file in its own process and handles its failures."""

import asyncio
import json
import logging
import os
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from smartgw.proxy.plugins import python as python_package
from smartgw.proxy.plugins.plugin import ResultCallback
from smartgw.proxy.plugins.python.circuit import CIRCUIT_SECONDS, Circuit
from smartgw.proxy.plugins.python.plugin import FAILED, CallPython
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.fair_queue import FairQueue
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

_START_TIMEOUT: Final = 10.0
_EXIT_GRACE_SECONDS: Final = 0.1
_MAX_RESULT: Final = 1 << 20
_MAX_PIPELINED: Final = 16
"""Maximum pipelined calls. The rest stay queued, because their clients may disconnect."""


class PluginCall:
    """A call of a plugin function. `line` is its encoding for the process."""

    def __init__(self, exchange: Exchange, operation: CallPython, callback: ResultCallback) -> None:
        self.exchange = exchange
        self.operation = operation
        self.callback = callback
        self.line = operation.encode()
        self.tenant = exchange.tenant
        self.app_id = _app_of(exchange)


class PythonProcess(asyncio.BaseProtocol):
    """A plugin subprocess. Calls are batched per loop iteration and answered in order.

    It has the methods of `asyncio.SubprocessProtocol`, from which mypyc cannot derive a class.

    Attributes:
        calls: calls sent and awaiting a result. The process is running the first one.
        queue: calls not sent yet, scheduled fairly across tenants and apps.
        hooks: the hooks that the file defines, or None until the process is ready.
        retired: whether the process exits after its last call.
    """

    def __init__(
        self,
        timeout: float,
        on_result: Callable[[PluginCall, object], None],
        on_end: Callable[[PythonProcess], None],
    ) -> None:
        """`timeout` is the per-call timeout in seconds.

        `on_end` is called once, at which point `calls` and `queue` hold the unfinished calls.
        """
        # The process enforces the timeout itself, and is killed only if that fails.
        self._kill_timeout = 2 * timeout
        self.calls: deque[PluginCall] = deque()
        self.queue: FairQueue[PluginCall] = FairQueue()
        self.hooks: list[str] | None = None
        self.retired = False
        self._on_result = on_result
        self._on_end: Callable[[PythonProcess], None] | None = on_end
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.SubprocessTransport | None = None
        self._buffer = b""
        self._sending = False
        self._deadline = self._loop.time() + _START_TIMEOUT
        self._timer: asyncio.TimerHandle | None = self._loop.call_at(
            self._deadline, self._check_timeout
        )

    def call(self, call: PluginCall) -> None:
        """Send a call, as soon as the process is ready."""
        self.queue.add(call)
        self._send_soon()

    def has_room(self, limit: int, tenant: str, app_id: str) -> bool:
        """Return whether another call can be queued, ignoring calls from disconnected clients."""
        if self._fits(limit, tenant, app_id):
            return True
        for call in [call for call in self.queue if call.exchange.ended]:
            self.queue.discard(call)
        return self._fits(limit, tenant, app_id)

    def _fits(self, limit: int, tenant: str, app_id: str) -> bool:
        free = limit - len(self.calls) - len(self.queue)
        if not tenant:
            return free > 0
        # The queue is small, so each tenant is guaranteed one slot regardless of other tenants'
        # usage.
        return self.queue.share.usage(tenant, app_id) < max(1, free)

    def take_calls(self) -> list[PluginCall]:
        """Remove and return all calls without a result, starting with the one in progress."""
        calls = [*self.calls, *self.queue]
        self.calls.clear()
        self.queue = FairQueue()
        return calls

    def end(self) -> None:
        """Kill the process."""
        on_end, self._on_end = self._on_end, None
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None:
            self._transport.close()
        if on_end is not None:
            on_end(self)

    def retire(self) -> None:
        """End the process after its last call."""
        self.retired = True
        if not (self.calls or self.queue):
            self.end()

    def _send_soon(self) -> None:
        """Send the next calls at the end of this event loop iteration."""
        if self.hooks is not None and not self._sending and len(self.calls) < _MAX_PIPELINED:
            self._sending = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._sending = False
        if self._on_end is None or self._transport is None:
            return
        lines = []
        while self.queue and len(self.calls) < _MAX_PIPELINED:
            call = self.queue.peek()
            self.queue.take(call)
            if not call.exchange.ended:
                if not self.calls:
                    self._restart_timer()
                self.calls.append(call)
                lines.append(call.line)
        if lines:
            stdin = cast("asyncio.WriteTransport", self._transport.get_pipe_transport(0))
            if not stdin.is_closing():
                stdin.write(b"\n".join([*lines, b""]))
        elif self.retired and not self.calls:
            self.end()

    # ---- timeouts ----

    def _restart_timer(self) -> None:
        """Start the timeout for the next call."""
        self._deadline = self._loop.time() + self._kill_timeout
        if self._timer is not None and self._timer.when() > self._deadline:
            self._timer.cancel()
            self._timer = None
        if self._timer is None:
            self._timer = self._loop.call_at(self._deadline, self._check_timeout)

    def _check_timeout(self) -> None:
        self._timer = None
        if self.hooks is not None and not self.calls:
            return
        if self._loop.time() >= self._deadline:
            self.end()
        else:
            self._timer = self._loop.call_at(self._deadline, self._check_timeout)

    # ---- asyncio.SubprocessProtocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)
        if self._on_end is None:
            self._transport.close()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in lines:
            try:
                message = json.loads(line.decode())
            except ValueError:
                message = None
            if self.hooks is None and isinstance(message, list):
                self._ready(message)
            elif self.hooks is not None and isinstance(message, dict) and self.calls:
                call = self.calls.popleft()
                self._restart_timer()
                self._on_result(call, message)
            else:
                self.end()
                return
        if len(self._buffer) > _MAX_RESULT or (self.retired and not (self.calls or self.queue)):
            self.end()
        elif self.queue:
            self._send_soon()

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        pass

    def process_exited(self) -> None:
        # Results may still be in the pipe, and ending now would blame the crash on a call that
        # succeeded. The timer covers a child of the plugin that keeps the pipe open.
        self._loop.call_later(_EXIT_GRACE_SECONDS, self.end)

    def connection_lost(self, exc: Exception | None) -> None:
        self.end()

    def _ready(self, hooks: list[str]) -> None:
        self.hooks = hooks
        for call in self.take_calls():
            if call.operation.hook in hooks:
                self.call(call)
            else:
                self._on_result(call, {})


if TYPE_CHECKING:
    from smartgw.settings.sections.plugins import PluginsConfig

_FILE_CHECK_SECONDS: Final = 1.0
_LOG_SECONDS: Final = 10.0
_MAX_TRACKED_APPS: Final = 1_000
"""Maximum apps per tenant and file whose exceptions are tracked."""
# When this module is compiled, its own `__file__` is not beside the sources.
_INTERPRETER: Final = Path(python_package.__file__).with_name("interpreter.py")

_log = RateLimitedLogger(_LOG_SECONDS, logging.getLogger(__name__))


def command(file: Path, settings: PluginsConfig) -> list[str]:
    """Return the command that runs a plugin file."""
    limits = str(settings.timeout), str(settings.max_memory_bytes)
    return [sys.executable, "-IBu", str(_INTERPRETER), str(file.absolute()), *limits]


class _File:
    """The state of a plugin file. `version` is its mtime as of `checked_at`.

    `circuit` counts failures to start. `crashing` counts timeouts and crashes by the tenant whose
    call was running, and `raising` counts exceptions by tenant and app, because one app's settings
    or clients can cause them.
    """

    __slots__ = (
        "checked_at",
        "circuit",
        "crashing",
        "process",
        "raising",
        "restarted_at",
        "version",
    )

    def __init__(self, version: int) -> None:
        self.version = version
        self.checked_at = 0.0
        self.restarted_at = float("-inf")
        self.circuit = Circuit()
        self.crashing: dict[str, Circuit] = {}
        self.raising: dict[str, dict[str, Circuit]] = {}
        self.process: PythonProcess | None = None

    def is_circuit_open(self, tenant: str, app_id: str, now: float) -> bool:
        """Return whether an app's calls are currently rejected without running the plugin."""
        crashing = self.crashing.get(tenant)
        if self.circuit.is_open(now) or (crashing is not None and crashing.is_open(now)):
            return True
        raising = self.raising[tenant].get(app_id) if tenant in self.raising else None
        return raising is not None and raising.is_open(now)


class PythonFiles:
    """Calls hooks in plugin files. A failure affects only the request that caused it."""

    def __init__(self, settings: PluginsConfig) -> None:
        self._settings = settings
        self._files: dict[str, _File] = {}
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._retired = False

    def call(self, exchange: Exchange, operation: CallPython, callback: ResultCallback) -> object:
        """Return the result of a call, or None if `callback` will get it later."""
        now = self._loop.time()
        file = self._files.get(operation.file)
        if file is None or now - file.checked_at >= _FILE_CHECK_SECONDS:
            file = self._check_file(operation.file, now)
        if file is None or file.is_circuit_open(exchange.tenant, _app_of(exchange), now):
            return FAILED
        process = file.process
        if process is None:
            process = file.process = self._start(operation.file, file)
        elif process.hooks is not None and operation.hook not in process.hooks:
            return {}
        elif not process.has_room(
            self._settings.max_pending_requests, exchange.tenant, _app_of(exchange)
        ):
            _log(
                logging.WARNING,
                operation.file,
                f"too many requests are waiting for the plugin {operation.file}",
            )
            return FAILED
        process.call(PluginCall(exchange, operation, callback))
        return None

    def retire(self) -> None:
        """Stop each process after its last call, including any started later."""
        self._retired = True
        for file in self._files.values():
            if file.process is not None:
                file.process.retire()

    def stop(self) -> None:
        """Kill all processes. Waiting requests get no result."""
        files, self._files = self._files, {}
        for file in files.values():
            if file.process is not None:
                file.process.take_calls()
                file.process.end()

    def _check_file(self, name: str, now: float) -> _File | None:
        """Check a plugin file on disk, retiring its process if the file has changed."""
        file, folder = self._files.get(name), self._settings.dir
        try:
            if folder is None:
                raise FileNotFoundError("plugins.dir is not set")
            version = (folder / name).stat().st_mtime_ns
        except OSError as error:
            _log(logging.WARNING, name, f"cannot read the plugin {name}: {error}")
            if file is not None and file.process is not None:
                file.process.retire()
            self._files.pop(name, None)
            return None
        if file is None or file.version != version:
            if file is not None and file.process is not None:
                file.process.retire()
            file = self._files[name] = _File(version)
        file.checked_at = now
        return file

    def _start(self, name: str, file: _File) -> PythonProcess:
        def on_result(call: PluginCall, result: object) -> None:
            if isinstance(result, dict) and "failed" in result:
                self._on_exception(name, file, call, result["failed"])
                result = FAILED
            call.callback(call.exchange, result)

        process = PythonProcess(
            self._settings.timeout, on_result, partial(self._on_process_exit, name, file)
        )
        process.retired = self._retired
        self._tasks.once(self._run(name, process), name="plugin start")
        return process

    async def _run(self, name: str, process: PythonProcess) -> None:
        assert self._settings.dir is not None
        # These variables may contain secrets.
        hidden = ("SMARTGW_", "OTEL_EXPORTER_")
        env = {key: value for key, value in os.environ.items() if not key.startswith(hidden)}
        try:
            await self._loop.subprocess_exec(
                lambda: cast("asyncio.SubprocessProtocol", process),
                *command(self._settings.dir / name, self._settings),
                stderr=None,
                env=env,
            )
        except OSError as error:
            _log(logging.WARNING, name, f"the plugin {name} failed to start: {error}")
            process.end()

    def _on_process_exit(self, name: str, file: _File, process: PythonProcess) -> None:
        """Fail the call that a dead process was running, and resubmit the others."""
        if file.process is process:
            file.process = None
        calls = process.take_calls()
        if not calls:
            return
        ready = process.hooks is not None
        if ready:
            circuit = file.crashing.setdefault(calls[0].tenant, Circuit())
            self._record_failure(name, file, circuit, "timed out or exited")
        else:
            self._record_failure(name, file, file.circuit, "failed to start")
        for index, call in enumerate(calls):
            result = (
                self.call(call.exchange, call.operation, call.callback)
                if ready and index
                else FAILED
            )
            if result is not None:
                call.callback(call.exchange, result)

    def _on_exception(self, name: str, file: _File, call: PluginCall, error: object) -> None:
        _log(logging.WARNING, name, f"the plugin {name} raised {error}")
        app_id = call.app_id
        raising = file.raising.setdefault(call.tenant, {})
        if len(raising) >= _MAX_TRACKED_APPS:
            raising.clear()
        if raising.setdefault(app_id, Circuit()).record_failure(self._loop.time()):
            text = f"the plugin {name} keeps failing for {app_id} and is disabled"
            _log(logging.WARNING, f"{name} alone", f"{text} for {CIRCUIT_SECONDS:.0f} s")
            now = self._loop.time()
            # Restart the process in case its state is corrupt. Restarts are rate limited because
            # they delay other apps.
            if file.process is not None and now - file.restarted_at >= CIRCUIT_SECONDS:
                file.restarted_at = now
                process, file.process = file.process, None
                process.retire()

    def _record_failure(self, name: str, file: _File, circuit: Circuit, problem: str) -> None:
        _log(logging.WARNING, name, f"the plugin {name} {problem}")
        if circuit.record_failure(self._loop.time()):
            logging.getLogger(__name__).warning(
                "the plugin %s keeps failing and is disabled for %d s", name, CIRCUIT_SECONDS
            )
            if file.process is not None:
                file.process.retire()


def _app_of(exchange: Exchange) -> str:
    return "" if exchange.vhost is None else exchange.vhost.app_id
