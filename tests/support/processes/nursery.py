"""A fork server that starts test programs with the gateway's modules already imported.

Importing the gateway takes a second of CPU, and the suite starts hundreds of programs.
"""

import atexit
import contextlib
import ctypes
import functools
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support.paths import REPO

_SYS_PIDFD_OPEN = 434
_PRELOADED = (
    "uvloop",
    "smartgw.app",
    "smartgw.cli.config",
    "smartgw.cli.host.main",
    "smartgw.cli.main",
    "smartgw.cli.serve",
    "smartgw.features.gateways.data.extension",
    "smartgw.features.models.data.extension",
    "tests.support.gateways.gateway",
)
_STARTUP_ENV_PREFIXES = ("PYTHON", "LD_", "SMARTGW_NATIVE")
"""Prefixes of environment variables that are read at interpreter startup or import time. A program
that changes any of them needs a new interpreter.
"""


def _startup_environment() -> dict[str, str]:
    names = (name for name in os.environ if name.startswith(_STARTUP_ENV_PREFIXES))
    return {name: os.environ[name] for name in names if not name.startswith("PYTEST")}


_INITIAL_ENVIRONMENT = _startup_environment()


def measuring_coverage() -> bool:
    """Return whether coverage is being measured.

    This is a function because pytest-cov can start after this module is imported.
    """
    return "COVERAGE_PROCESS_CONFIG" in os.environ


def disable_compiled_modules() -> None:
    """Make all later programs run from source. Call this before starting any program."""
    os.environ["SMARTGW_NATIVE"] = "off"
    _INITIAL_ENVIRONMENT["SMARTGW_NATIVE"] = "off"


def can_fork(command: Sequence[str]) -> bool:
    """Return whether the command can run in a fork instead of a new interpreter."""
    python, *module = command[:3]
    return (
        (python, module[:1]) == (sys.executable, ["-m"])
        and module[1].partition(".")[0] in ("smartgw", "tests")
        and _startup_environment() == _INITIAL_ENVIRONMENT
    )


class ForkServer:
    """The fork server process. It exits with the test process, whose workers can share it."""

    def __init__(self) -> None:
        self._socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_socket:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.processes.nursery"],
                stdin=child_socket.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
                cwd=REPO,
            )
        atexit.register(self._stop)

    def _stop(self) -> None:
        self._socket.close()
        self._process.kill()
        self._process.wait()

    def start(
        self,
        command: Sequence[str],
        output: int,
        errors: int,
        *,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
    ) -> int:
        """Start a program that writes to these descriptors, and return its PID."""
        spec = {"command": list(command), "imported": can_fork(command), "owner": os.getpid()}
        context = {"cwd": str(cwd or os.getcwd()), "env": dict(os.environ if env is None else env)}
        return self.query({**spec, **context}, output, errors)

    def kill_programs_of(self, owner: int) -> None:
        """Kill what a worker has left running."""
        self.query({"lost": owner})

    def query(self, message: dict[str, Any], *files: int) -> int:
        """Send a request to the fork server and return its reply."""
        # Each request brings its own way back, because other threads and processes send some too.
        reply, way_back = socket.socketpair()
        with reply:
            with way_back:
                payload = [json.dumps(message).encode()]
                socket.send_fds(self._socket, payload, [way_back.fileno(), *files])
            return int(reply.recv(64))


_startup_lock = threading.Lock()


def nursery() -> ForkServer:
    """Return the fork server of this thread's network namespace, starting it on first use."""
    with _startup_lock:
        return _nursery(os.readlink("/proc/thread-self/ns/net"))


@functools.cache
def _nursery(network: str) -> ForkServer:
    return ForkServer()


def _pidfd_open(pid: int) -> int:
    """Like `os.pidfd_open`, which Python builds for old systems, such as conda's, lack."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class ForkedProcess:
    """A forked program, with the subset of the Popen interface that the server classes use."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._pidfd = _pidfd_open(pid)
        self._server = nursery()

    def poll(self) -> int | None:
        """Return the exit code, or None if the program is still running."""
        return self._wait(0)

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code. Raises subprocess.TimeoutExpired."""
        code = self._wait(timeout)
        if code is None:
            raise subprocess.TimeoutExpired("a forked program", timeout or 0)
        return code

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def send_signal(self, signum: signal.Signals) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)

    def _wait(self, timeout: float | None) -> int | None:
        if self.returncode is None and self._exits_within(timeout):
            self.returncode = self._server.query({"ended": self.pid})
            os.close(self._pidfd)
        return self.returncode

    def _exits_within(self, timeout: float | None) -> bool:
        # select() rejects descriptors above 1023, which a test with many connections reaches.
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(None if timeout is None else timeout * 1000))


def _save_coverage_on_signal() -> None:
    """In a fork, make SIGUSR2 exit through `os._exit`, which coverage patches to save its data."""

    def wait() -> None:
        signal.sigwait({signal.SIGUSR2})
        os._exit(1)

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
    threading.Thread(target=wait, daemon=True).start()


def main() -> None:
    """Serve requests to start a program or report its exit code."""
    from smartgw.base.build import native

    native.install()
    from tests.support.processes import forks

    for module in _PRELOADED:
        importlib.import_module(module)
    if measuring_coverage():
        import coverage

        # Save coverage now. Forks do not report the imports above, and this process exits only
        # after the coverage report has been generated.
        if current := coverage.Coverage.current():
            current.save()
        os.register_at_fork(after_in_child=_save_coverage_on_signal)
    tempfile.tempdir = None  # Each program determines its own temporary directory.
    owners: dict[int, int] = {}
    control_socket = socket.socket(fileno=os.dup(0))
    while True:
        text, files, _, _ = socket.recv_fds(control_socket, 1 << 20, 3)
        if not text:
            return
        message = json.loads(text)
        if "ended" in message:
            reply = os.waitstatus_to_exitcode(os.waitpid(message["ended"], 0)[1])
            del owners[message["ended"]]
        elif "lost" in message:
            reply = 0
            for pid in (pid for pid, owner in owners.items() if owner == message["lost"]):
                os.kill(pid, signal.SIGKILL)
        else:
            os.chdir(message["cwd"])
            _, output, errors = files
            reply = forks.start(
                message["command"],
                message["env"],
                output,
                errors=errors,
                imported=message["imported"],
            )
            owners[reply] = message["owner"]
        with contextlib.suppress(BrokenPipeError):  # the test has timed out
            os.write(files[0], b"%d" % reply)
        for file in files:
            os.close(file)


if __name__ == "__main__":
    main()
