"""Starts worker processes, and keeps them at a higher priority than the control process.

The first workers are forks, made while the gateway is still small and has no threads. They share
the modules that are loaded by then, which saves memory and the time to import them. A later fork
would not be safe, so a replacement is a new program.
"""

import asyncio
import contextlib
import gc
import logging
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NoReturn, Protocol

from smartgw.base.os.loop_thread import UrgentThread
from smartgw.proxy.worker.channel import CHANNEL_DESCRIPTOR, Descriptors, send_descriptors

_NICENESS: Final = 3
"""Next to a busy worker, the control process still gets a third of a core."""
_EXIT_POLL_SECONDS: Final = 0.005


class WorkerProcess(Protocol):
    """A running worker.

    Attributes:
        channel: The control process's end of the channel, which closes when the worker exits.
    """

    pid: int
    channel: socket.socket

    def kill(self) -> None:
        """End the worker at once, unless it has exited."""

    async def wait(self) -> int:
        """Wait for a worker that is exiting. Return its status, or its signal's negative number."""


class Launcher(Protocol):
    """Starts workers."""

    async def launch(self, descriptors: Descriptors) -> WorkerProcess:
        """Start a worker with copies of these descriptors. Raises OSError."""


class _Child:
    """A `WorkerProcess` that is a child of this process."""

    def __init__(self, pid: int, channel: socket.socket) -> None:
        self.pid = pid
        self.channel = channel
        self._code: int | None = None

    def kill(self) -> None:
        if self._code is None:
            os.kill(self.pid, signal.SIGKILL)

    async def wait(self) -> int:
        while self._code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)  # noqa: ASYNC222 - does not block
            if pid:
                self._code = os.waitstatus_to_exitcode(status)
            else:
                await asyncio.sleep(_EXIT_POLL_SECONDS)
        return self._code


class ProcessLauncher:
    """The `Launcher` of `smartgw serve`. With `as_json`, workers log in JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self._options = ["--parent", str(os.getpid()), *(["--json"] if as_json else [])]
        self._forks: list[_Child] = []
        # On Linux, a child gets the priority of the thread that starts it, and only root can raise
        # a priority again. This thread keeps the original one.
        self._spawner = ThreadPoolExecutor(max_workers=1, thread_name_prefix="worker launcher")

    def fork(self, count: int, run_worker: Callable[[], int]) -> None:
        """Fork the first workers, which wait for `launch`. Call this before starting any thread."""
        gc.freeze()  # a collection would copy the shared pages
        for _ in range(count):
            ours, theirs = socket.socketpair()
            with theirs:
                if (pid := os.fork()) == 0:
                    _run_fork(theirs, run_worker)
            self._forks.append(_Child(pid, ours))

    def lower_own_priority(self) -> None:
        """Let workers run before this process, including the workers that start later."""
        spawner = self._spawner.submit(threading.get_native_id).result()
        lowered = os.getpriority(os.PRIO_PROCESS, spawner) + _NICENESS
        ordinary = (each for each in threading.enumerate() if not isinstance(each, UrgentThread))
        for thread in {each.native_id or 0 for each in ordinary} - {spawner}:
            with contextlib.suppress(OSError):  # it has ended, or a sandbox forbids this
                current = os.getpriority(os.PRIO_PROCESS, thread)
                os.setpriority(os.PRIO_PROCESS, thread, max(current, lowered))

    async def launch(self, descriptors: Descriptors) -> WorkerProcess:
        if self._forks:
            child = self._forks.pop(0)
        else:
            child = await asyncio.get_running_loop().run_in_executor(self._spawner, self._spawn)
        try:
            send_descriptors(child.channel, descriptors)
        except ConnectionError:
            pass  # it has exited already, which the closed channel tells the caller
        except OSError:
            child.channel.close()
            child.kill()
            await child.wait()
            raise
        return child

    def _spawn(self) -> _Child:
        command = [sys.executable, "-Pm", "smartgw", "worker", *self._options]
        ours, theirs = socket.socketpair()
        with theirs:
            actions = [(os.POSIX_SPAWN_DUP2, theirs.fileno(), CHANNEL_DESCRIPTOR)]
            try:
                pid = os.posix_spawn(command[0], command, os.environ, file_actions=actions)
            except OSError:
                ours.close()
                raise
        return _Child(pid, ours)


def _run_fork(channel: socket.socket, run_worker: Callable[[], int]) -> NoReturn:
    """Run a worker with the descriptors that a new program would have, and exit."""
    code = 1
    try:
        os.dup2(channel.fileno(), CHANNEL_DESCRIPTOR)
        os.closerange(CHANNEL_DESCRIPTOR + 1, os.sysconf("SC_OPEN_MAX"))
        code = run_worker()
    except Exception:
        traceback.print_exc()
    finally:
        logging.shutdown()
        os._exit(code)  # never return into the control process's code
