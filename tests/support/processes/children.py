"""Runs a benchmark's child processes and makes sure that they exit with the benchmark.

If it is killed, the Linux kernel kills its children. A guard process also kills their process
groups, because the children may have started processes of their own.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.support.processes import forks

GRACE_SECONDS = 3.0
TAIL_LINES = 15
TAIL_BYTES = 16 << 10


class ChildFailed(Exception):
    """A child exited or timed out during startup. The message includes the tail of its log."""


class ProcessGuard:
    """A forked process that kills the registered process groups when its parent exits.

    Create it before starting any threads, and `close` it after all children have exited.
    """

    def __init__(self) -> None:
        read_end, self._pipe = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            try:
                os.close(self._pipe)
                _guard(read_end)
            finally:
                os._exit(0)
        os.close(read_end)

    def watch(self, group: int) -> None:
        self._send(b"+%d\n" % group)

    def forget(self, group: int) -> None:
        self._send(b"-%d\n" % group)

    def close(self) -> None:
        os.close(self._pipe)
        os.waitpid(self._pid, 0)

    def _send(self, line: bytes) -> None:
        # If the guard was killed, its parent continues. The kernel still kills direct children.
        with contextlib.suppress(BrokenPipeError):
            os.write(self._pipe, line)


def _guard(pipe: int) -> None:
    os.setsid()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    # Release the standard streams, so that a reader of the benchmark's output sees EOF.
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(devnull, fd)
    text = b""
    while data := os.read(pipe, 65536):
        text += data
    groups: set[int] = set()
    for line in text.splitlines():
        if line.startswith(b"+"):
            groups.add(int(line[1:]))
        else:
            groups.discard(int(line[1:]))
    for group in groups:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(group, signal.SIGKILL)


class Child:
    """A child process in its own process group, so that Ctrl-C does not reach it."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log: Path,
        guard: ProcessGuard,
        env: Mapping[str, str],
        *,
        imported: bool = False,
    ) -> None:
        """Start the process. See `forks.start` for `imported`."""
        self.name = name
        self.log = log
        self._command = command
        self._guard = guard
        self._env = env
        with open(log, "wb") as output:
            self.pid = forks.start(command, env, output.fileno(), imported=imported)
        guard.watch(self.pid)
        self._code: int | None = None

    def has_exited(self) -> bool:
        """Return whether the child has exited, and if so, kill the rest of its process group."""
        if self._code is not None:
            return True
        options = os.WEXITED | os.WNOHANG | os.WNOWAIT
        if os.waitid(os.P_PID, self.pid, options) is None:
            return False
        # Kill the group before reaping the child, while its PID cannot be reused.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        self._code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        self._guard.forget(self.pid)
        return True

    def respawn(self) -> Child:
        """Start a new process with the same command and log file."""
        return Child(self.name, self._command, self.log, self._guard, self._env)

    def killed(self) -> bool:
        """Return whether the child was killed by SIGKILL."""
        return self._code == -signal.SIGKILL

    def describe_exit(self) -> str:
        """Describe how the child exited."""
        code = self._code or 0
        outcome = (
            f"was killed by {signal.Signals(-code).name}"
            if code < 0
            else f"exited with code {code}"
        )
        return f"{self.name} {outcome}"

    def report(self) -> str:
        """Describe how the child exited, followed by the tail of its log."""
        lines = tail(self.log)
        if not lines:
            return f"{self.describe_exit()}; its log is empty ({self.log})"
        return f"{self.describe_exit()}; last lines of {self.log}:\n{lines}"

    def signal(self, number: signal.Signals) -> None:
        if not self.has_exited():
            os.kill(self.pid, number)


def tail(path: Path) -> str:
    """Return the last lines of a log, indented and without control characters."""
    with open(path, "rb") as file:
        file.seek(max(0, path.stat().st_size - TAIL_BYTES))
        lines = file.read().decode("utf-8", "replace").splitlines()[-TAIL_LINES:]
    sanitized = ("".join(char if char.isprintable() else "?" for char in line) for line in lines)
    return "\n".join(f"    {line}" for line in sanitized)


def wait_for(
    ready: Callable[[], bool], children: Sequence[Child], seconds: float, description: str
) -> None:
    """Wait until `ready` returns true. Raises ChildFailed on a timeout or if a child exits."""
    deadline = time.monotonic() + seconds
    while not ready():
        for child in children:
            if child.has_exited():
                raise ChildFailed(child.report())
        if time.monotonic() > deadline:
            logs = "\n".join(
                f"{child.log}:\n{tail(child.log) or '    (empty)'}" for child in children
            )
            raise ChildFailed(
                f"timed out after {seconds:g} s waiting for {description}; logs:\n{logs}"
            )
        time.sleep(0.02)


def stop_children(
    children: Sequence[Child], force: Callable[[], bool], grace: float = GRACE_SECONDS
) -> None:
    """Send SIGTERM to all children, then SIGKILL after `grace` seconds or on `force()`."""
    for child in children:
        child.signal(signal.SIGTERM)
        child.signal(signal.SIGCONT)
    deadline = time.monotonic() + grace
    while not all([child.has_exited() for child in children]):
        if time.monotonic() > deadline or force():
            break
        time.sleep(0.01)
    for child in children:
        child.signal(signal.SIGKILL)
    while not all([child.has_exited() for child in children]):
        time.sleep(0.01)
