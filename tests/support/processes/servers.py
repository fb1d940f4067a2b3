"""Runs real servers for tests, each as a child process on loopback that exits with its parent.

Use `with Nats() as nats:`, `async with Nats() as nats:`, or `start()` and `stop()`.
"""

import abc
import asyncio
import contextlib
import ctypes
import fcntl
import itertools
import os
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import BinaryIO, Self

from smartgw.base.os.programs import find_valkey
from tests.support.processes.nursery import ForkedProcess, can_fork, measuring_coverage, nursery
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.system_packages import MissingProgram, check_allowed

STARTUP_TIMEOUT = 90.0
WAIT_TIMEOUT = 50.0
"""Seconds that a test waits for a condition before failing. A generous value costs nothing, because
a wait ends as soon as its condition holds. It is shorter than the default idle timeouts, so that an
idle timeout is never mistaken for the expected event.
"""
PR_SET_PDEATHSIG = 1

# Loaded before any fork, because a child must not load anything between fork and exec.
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None
_SETPRIV = shutil.which("setpriv")


def _ports() -> Iterator[int]:
    """Yield ports below the ephemeral range."""
    first, count = 12_000, 20_000
    for step in itertools.count():
        # Golden-ratio hashing spreads consecutive PIDs across the range. A fork gets its own part.
        yield first + (os.getpid() * 12_361 + step) % count


_PORTS = _ports()
# Each byte of this file stands for a port. Locking it reserves the port until this process exits.
# It is not in TMPDIR, because each test process has its own.
_PORT_LOCK_FD = os.open(
    f"/tmp/smartgw-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
)


def free_port() -> int:
    """Return a free loopback TCP port that no other test will be given.

    Use it instead of port 0 for a port that is bound again, on any address, or that must refuse
    connections later. The kernel may give an ephemeral port to any other socket in the meantime.
    """
    for port in _PORTS:
        with contextlib.suppress(OSError):
            fcntl.lockf(_PORT_LOCK_FD, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", port))
                return port
    raise AssertionError("unreachable: the port sequence is infinite")


def free_port_range(count: int) -> range:
    """Return consecutive ports from `free_port`."""
    first = last = free_port()
    while last - first + 1 < count:
        port = free_port()
        if port != last + 1:
            first = port
        last = port
    return range(first, last + 1)


def poll_interval(started_at: float) -> float:
    """Return the delay before the next poll. It grows over time to limit load on the server."""
    return min(max(0.01, (time.monotonic() - started_at) / 10), 0.1)


def find_binary(name: str, variable: str | None = None) -> str:
    """Return a program's path, from `variable`, this environment's scripts, PATH or /usr/sbin.

    Raises:
        MissingProgram: The program is in none of these places.
    """
    check_allowed(name)
    override = os.environ.get(variable) if variable else None
    wheel = os.path.join(sysconfig.get_path("scripts"), name)
    for candidate in (override, wheel, shutil.which(name), f"/usr/sbin/{name}"):
        if candidate and os.access(candidate, os.X_OK):
            return candidate
    raise MissingProgram(name, variable)


def die_with(parent: int) -> None:
    """Have the kernel kill this child when its parent thread exits. Call between fork and exec.

    Servers must therefore be started from a thread that outlives them.
    """
    if _libc is not None:
        _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # The parent exited before the prctl call.
            os._exit(1)


def alive(pid: int) -> bool:
    """Return whether a process exists and has not exited."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    return False


def command(pid: int) -> str:
    """Return the command line of a process, if it is still available."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
    return ""


def _start_child(command: list[str], log: BinaryIO) -> subprocess.Popen[bytes]:
    """Start a program that is killed when the calling thread exits."""
    before_exec = None
    # With `preexec_fn`, Python must fork the large test process instead of using vfork, which costs
    # more than starting NATS. A program that is missing or has no path is left to Popen to check.
    if _SETPRIV and os.path.isabs(command[0]) and os.access(command[0], os.X_OK):
        check_allowed(os.path.basename(command[0]))
        command = [_SETPRIV, "--pdeathsig", "KILL", *command]
    else:
        before_exec = partial(die_with, os.getpid())
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,  # Leave Ctrl-C handling to the parent.
        preexec_fn=before_exec,
    )


class Server(abc.ABC):
    """A server process. Subclasses define its command line and readiness check."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="smartgw-test-"))
        self.port = free_port()
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None
        self._checked_log = ProcessLog(type(self).__name__, self.folder, "log")

    @abc.abstractmethod
    def command(self) -> list[str]:
        """Return the command line. Called before each start."""

    @abc.abstractmethod
    def ready(self) -> bool:
        """Return whether the server is responding, blocking only briefly."""

    @property
    def pid(self) -> int:
        assert self._process is not None, "not started"
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def log(self) -> str:
        """Return the server's output so far."""
        with contextlib.suppress(FileNotFoundError):
            return (self.folder / "log").read_text(errors="replace")
        return ""

    def spawn(self) -> None:
        """Start the process without waiting for it to be ready."""
        assert not self.running, "already running"
        command = self.command()
        with open(self.folder / "log", "ab") as log:
            if can_fork(command):
                self._process = ForkedProcess(nursery().start(command, log.fileno(), log.fileno()))
                return
            self._process = _start_child(command, log)

    def _pending(self, deadline: float) -> bool:
        """Return whether to keep waiting. Raises RuntimeError on exit or timeout."""
        if self.ready():
            return False
        if not self.running or time.monotonic() > deadline:
            state = "is not ready" if self.running else "ended"
            raise RuntimeError(f"{type(self).__name__} {state}:\n{self.log()[-2000:]}")
        return True

    def start(self) -> Self:
        """Start the server and wait until it is ready. Raises RuntimeError with its log tail."""
        self.spawn()
        return self.wait_ready()

    def wait_ready(self) -> Self:
        """Wait for readiness after `spawn`. Raises RuntimeError with the log tail."""
        started_at = time.monotonic()
        while self._pending(started_at + STARTUP_TIMEOUT):
            time.sleep(poll_interval(started_at))
        return self

    async def start_async(self) -> Self:
        """Like `start`, but without blocking the event loop."""
        self.spawn()
        started_at = time.monotonic()
        while self._pending(  # noqa: ASYNC110 - another process has no event to wait for
            started_at + STARTUP_TIMEOUT
        ):
            await asyncio.sleep(poll_interval(started_at))
        return self

    def signal(self, signum: signal.Signals) -> None:
        os.kill(self.pid, signum)

    def freeze(self) -> None:
        """Send SIGSTOP and wait until all threads have stopped. The port stays open."""
        self.signal(signal.SIGSTOP)
        deadline = time.monotonic() + 1
        while not self._is_stopped() and time.monotonic() < deadline:
            time.sleep(0.001)

    def _stoppable_pids(self) -> list[int]:
        return [self.pid]

    def _is_stopped(self) -> bool:
        pids = self._stoppable_pids()
        threads = (stat for pid in pids for stat in Path(f"/proc/{pid}/task").glob("*/stat"))
        return all(stat.read_text().rpartition(")")[2].split()[0] == "T" for stat in threads)

    def thaw(self) -> None:
        self.signal(signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL to simulate a crash. `start` restarts the server on the same port."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM, then SIGKILL after 5 s."""
        if self._process is not None:
            self._process.terminate()
            try:
                self._process.wait(5)
            except subprocess.TimeoutExpired:
                self.kill()

    def stop(self) -> None:
        """Kill the server and remove its files."""
        if measuring_coverage() and isinstance(self._process, ForkedProcess):
            # A killed process cannot save its coverage data. SIGUSR2 saves it first.
            self._process.send_signal(signal.SIGUSR2)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(5)
        self.kill()
        self._checked_log.close()
        shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.stop()
            raise

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    async def __aenter__(self) -> Self:
        try:
            return await self.start_async()
        except BaseException:
            self.stop()
            raise

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()


class Nats(Server):
    """A nats-server on loopback, with `config` appended to its configuration file.

    With `jetstream`, streams are enabled and persist across restarts.
    """

    def __init__(self, config: str = "", *, jetstream: bool = False) -> None:
        super().__init__()
        self._jetstream = jetstream
        self.binary = find_binary("nats-server", "SMARTGW_NATS_SERVER")
        self.configure(config)

    @property
    def url(self) -> str:
        return f"nats://127.0.0.1:{self.port}"

    def enable_jetstream(self) -> None:
        """Enable JetStream from the next start."""
        self._jetstream = True
        self.configure("")

    def configure(self, config: str) -> None:
        """Write the configuration that the next start or reload reads."""
        text = f"listen: 127.0.0.1:{self.port}\n{config}\n"
        if self._jetstream:
            text += f'jetstream {{ store_dir: "{self.folder}/jetstream" }}\n'
        (self.folder / "nats.conf").write_text(text)

    def reload(self, config: str) -> None:
        """Tell the running server to reload `config`, without waiting for it to finish."""
        self.configure(config)
        self.signal(signal.SIGHUP)

    def command(self) -> list[str]:
        return [self.binary, "-c", str(self.folder / "nats.conf")]

    def ready(self) -> bool:
        # The server exits if another process took its port, so only trust a reply from our child.
        if not self.running or "Server is ready" not in self.log():
            return False
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", self.port), timeout=0.5) as probe,
        ):
            probe.settimeout(0.5)
            return probe.recv(5) == b"INFO "
        return False


class Valkey(Server):
    """A valkey-server on loopback without persistence.

    `config` is the text of its configuration file, and `options` are extra command-line arguments.
    """

    def __init__(self, *options: str, config: str = "") -> None:
        super().__init__()
        self.binary = find_valkey()
        self.options = options
        self._config = self.folder / "valkey.conf"
        self._config.write_text(config)

    @property
    def url(self) -> str:
        return f"valkey://127.0.0.1:{self.port}"

    def command(self) -> list[str]:
        return [
            *(self.binary, str(self._config), "--port", str(self.port), "--bind", "127.0.0.1"),
            *("--save", "", "--appendonly", "no", "--dir", str(self.folder), *self.options),
        ]

    def ready(self) -> bool:
        with contextlib.suppress(OSError):
            return self.running and self.request("PING").startswith(("+PONG", "-NOAUTH"))
        return False

    def request(self, *args: str) -> str:
        """Send an inline command on a new connection and return the first chunk of the reply."""
        with socket.create_connection(("127.0.0.1", self.port), timeout=5) as client:
            client.sendall(" ".join(args).encode() + b"\r\n")
            return client.recv(1 << 20).decode("latin-1")


class Sentinel(Valkey):
    """A Sentinel with a quorum of one that monitors a server named `counters`."""

    def __init__(self, watched: Valkey) -> None:
        super().__init__("--sentinel")
        self.conf = self.folder / "sentinel.conf"
        self.conf.write_text(
            f"port {self.port}\nbind 127.0.0.1\ndir {self.folder}\n"
            f"sentinel monitor counters 127.0.0.1 {watched.port} 1\n"
            "sentinel down-after-milliseconds counters 500\n"
            "sentinel failover-timeout counters 3000\n"
        )

    def command(self) -> list[str]:
        return [self.binary, str(self.conf), "--sentinel"]
