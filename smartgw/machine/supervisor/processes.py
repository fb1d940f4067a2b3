"""Child processes that are restarted when they exit, and their log files."""

__lazy_modules__ = ()  # nothing may be imported between fork and exec

import asyncio
import hashlib
import logging
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Final

from smartgw.base.os import notify
from smartgw.base.os.parent import die_with
from smartgw.machine.supervisor.liveness import Failure, Probe, find_failure
from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.tasks import wait_at_most

MAX_LOG_BYTES: Final = 10 << 20
STABLE_SECONDS: Final = 30.0
"""A process that has run for this long no longer counts as failing."""
REPORT_AFTER: Final = 3
"""The number of consecutive failures after which a step or process is reported as a problem."""

_log = logging.getLogger(__name__)


def restart_delay(failures: int) -> float:
    """Return the seconds to wait after a number of consecutive failures: 0.25, 0.5, ... 15."""
    return backoff_delay(failures - 1, 0.25, 15.0)


class Process:
    """A child of this process. Call `reap` on SIGCHLD.

    It is identified by its pid alone, so that the supervisor can replace its own program and
    continue to supervise it.

    Attributes:
        exited: Set once the process has exited.
        code: The exit code, negative for a signal, or None while the process runs.
        ready: Whether the process has reported that it serves. Only a gateway does.
    """

    _running: ClassVar[set[Process]] = set()

    def __init__(self, pid: int, popen: subprocess.Popen[bytes] | None = None) -> None:
        self.pid = pid
        self.started_at = time.monotonic()
        self.exited = asyncio.Event()
        self.code: int | None = None
        self.ready = False
        self.on_exit: Callable[[Process], None] = lambda process: None
        self._popen = popen
        self._log_offset = 0
        self._running.add(self)

    @classmethod
    def start(
        cls,
        command: Sequence[str],
        log: Path,
        *,
        env: Mapping[str, str] | None = None,
        prepare: Callable[[], object] = lambda: None,
    ) -> Process:
        """Start a process that the kernel kills if the supervisor dies. Raises OSError.

        Args:
            command: The program and its arguments.
            log: The file to which its output is appended.
            env: Variables to add to the environment.
            prepare: Runs in the child, before the program starts.
        """
        supervisor = os.getpid()
        inherited = {name: os.environ[name] for name in os.environ.keys() - notify.VARIABLES}

        def before_exec() -> None:
            die_with(supervisor)
            prepare()

        log.parent.mkdir(mode=0o700, exist_ok=True)
        with log.open("ab") as output:
            offset = output.tell()
            popen = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd="/",
                env={**inherited, **(env or {})},
                # Otherwise Ctrl-C would reach all processes at once, instead of in order.
                start_new_session=True,
                preexec_fn=before_exec,
            )
        process = cls(popen.pid, popen)
        process._log_offset = offset
        return process

    @classmethod
    def reap(cls) -> None:
        """Collect the processes that have exited, and call their `on_exit`."""
        for process in tuple(cls._running):
            process.code = process._poll()
            if process.code is not None:
                cls._running.remove(process)
                process.exited.set()
                process.on_exit(process)

    def _poll(self) -> int | None:
        if self._popen is not None:
            return self._popen.poll()
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        return os.waitstatus_to_exitcode(status) if pid else None

    def signal(self, number: int) -> None:
        # A pid cannot be reused until the process has been reaped.
        if self.code is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kill the process and its children."""
        if self.code is None:
            os.killpg(self.pid, signal.SIGKILL)

    async def wait_or_kill(self, seconds: float) -> None:
        """Wait for the process to exit, and kill it if that takes longer than `seconds`."""
        await wait_at_most(self.exited, seconds)
        self.kill()
        await self.exited.wait()

    def describe_exit(self, log: Path) -> str:
        """Describe how the process ended, including the reason in its log."""
        assert self.code is not None
        if self.code < 0:
            return f"was killed by signal {-self.code}"
        return f"exited with code {self.code} ({_exit_reason(log, self._log_offset)})"


class Service:
    """A program that is restarted, with a backoff, whenever it exits.

    Attributes:
        process: The current process, if one is running.
    """

    STOP_SECONDS: ClassVar[float] = 30.0

    def __init__(self, name: str, log: Path) -> None:
        self.name = name
        self.log = log
        self.process: Process | None = None
        self._command: Sequence[str] | None = None
        self._program = ""
        self._adopted = False
        self._failures = 0
        self._last_error = ""
        self._restart: asyncio.TimerHandle | None = None

    @property
    def error(self) -> str | None:
        """The latest error, if the service keeps failing."""
        return self._last_error if self._failures >= REPORT_AFTER and not self.stable else None

    @property
    def stable(self) -> bool:
        """Whether the process has been running for a while."""
        process = self.process
        return process is not None and time.monotonic() - process.started_at > STABLE_SECONDS

    async def ensure(self, command: Sequence[str]) -> None:
        """Keep the service running. A changed command applies from the next restart.

        After the supervisor has been upgraded, a process whose program has changed is restarted.
        """
        if self._adopted and self._program != _digest(command[0]):
            _log.info("restarting %s to run the newly installed program", self.name)
            await self.stop()
        self._adopted = False
        self._command = command
        if self.process is None and self._restart is None:
            self._start()

    async def stop(self, number: int = signal.SIGTERM) -> None:
        """Stop the service, wait for it to exit, and keep it stopped."""
        process = self.process
        if process is not None and self._command is not None:
            process.signal(number)
        self._command = None
        self._failures = 0
        self._cancel_restart()
        if process is not None:
            await process.wait_or_kill(self.STOP_SECONDS)

    def reload(self) -> None:
        if self.process is not None:
            self.process.signal(signal.SIGHUP)

    async def restart_if_failed(self, probe: Probe) -> None:
        """Probe the process, and kill it if it never responds or asks to be replaced."""
        process = self.process
        if process is None:
            return
        failure = await find_failure(process.pid, probe)
        if failure is not None and process is self.process:
            _log.warning("%s (pid %d) %s; killing it", self.name, process.pid, failure)
            if failure is Failure.REPORTED:
                self._failures = 0  # the process had started, so a longer delay would not help
            process.kill()

    def export(self) -> dict[str, Any]:
        """Return the JSON fields with which the next supervisor continues. See `adopt`."""
        pid = None if self.process is None else self.process.pid
        return {"pid": pid, "command": self._command, "program": self._program}

    def adopt(self, exported: Mapping[str, Any]) -> None:
        """Continue to supervise the process that the previous supervisor started."""
        self._command = exported["command"]
        self._program = exported["program"]
        if exported["pid"] is not None:
            self._adopted = True
            self._watch(Process(exported["pid"]))

    def _spawn(self, command: Sequence[str]) -> Process:
        return Process.start(command, self.log)

    def _watch(self, process: Process) -> None:
        self.process = process
        process.on_exit = self._on_exit

    def _start(self) -> None:
        self._cancel_restart()
        assert self._command is not None
        self._program = _digest(self._command[0])
        try:
            self._watch(self._spawn(self._command))
        except (OSError, subprocess.SubprocessError) as error:
            self._on_failure(f"cannot be started: {error}")

    def _on_exit(self, process: Process) -> None:
        if self.stable:
            self._failures = 0
        self.process = None
        if self._command is not None:
            self._on_failure(process.describe_exit(self.log))

    def _on_failure(self, error: str) -> None:
        self._failures += 1
        self._last_error = error
        delay = restart_delay(self._failures)
        _log.warning("%s %s; restarting it in %g s (see %s)", self.name, error, delay, self.log)
        self._restart = asyncio.get_running_loop().call_later(delay, self._start)

    def _cancel_restart(self) -> None:
        if self._restart is not None:
            self._restart.cancel()
            self._restart = None


def _digest(program: str) -> str:
    """Hash a program, so that an identical copy in a new environment needs no restart."""
    try:
        with open(shutil.which(program) or program, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""


def _exit_reason(log: Path, offset: int) -> str:
    """Return a gateway's fatal error or else the last line after `offset`, as printable text."""
    try:
        with log.open("rb") as file:
            size = log.stat().st_size
            file.seek(max(offset if offset <= size else 0, size - 16_384))  # it may have rotated
            text = file.read().decode(errors="replace").strip()
    except OSError:
        text = ""
    # The gateway that is still serving shares the log, so the last line may be one of its records.
    fatal = re.findall(r"^smartgw serve: (.*(?:\n[^\d{].*)*)(?:\n[\d{].*)*\Z", text, re.MULTILINE)
    reason = " ".join((fatal[-1] if fatal else text.rpartition("\n")[2]).split())[:500]
    return "".join(filter(str.isprintable, reason)) or "no output"


def rotate_log(log: Path, max_bytes: int = MAX_LOG_BYTES) -> None:
    """Move the end of a full log to `NAME.log.1`, and empty the log. Raises OSError.

    The file is truncated in place, so that its writers need not reopen it.
    """
    size = log.stat().st_size
    if size <= max_bytes:
        return
    try:
        with log.open("rb") as source, open(f"{log}.1", "wb") as archive:
            os.sendfile(archive.fileno(), source.fileno(), size - max_bytes, max_bytes)
    finally:
        os.truncate(log, 0)  # even if the disk is too full for the copy
