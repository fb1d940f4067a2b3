"""Tells the processes of a host's service, and the commands that change it, about each other.

Each process describes itself in a file in the service's directory, and holds a lock on that file
until it exits. A replaced process leaves a second file, which says what it has cut.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from smartgw_hosts import system

_PREFIX: Final = "process-"
_MAX_BYTES: Final = 1_048_576
_MAX_CUT_BYTES: Final = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class Process:
    """A running process of a service. Newer versions read this, so keep the fields.

    Attributes:
        options: Its options, as its unit spelled them.
        listen_port: The port that gateways connect to, or None with a tunnel.
        app_port: The port of its app, or None for an agent.
        is_retired: Whether it has been replaced, and only finishes its requests.
    """

    pid: int
    options: list[str]
    apps: list[str]
    http2: bool
    listen_port: int | None
    app_port: int | None
    is_retired: bool = False

    def can_share_port(self, other: Process) -> bool:
        """Return whether either process can take a connection that was meant for the other."""
        has_same_port = self.listen_port == other.listen_port
        return has_same_port and (self.apps, self.http2) == (other.apps, other.http2)


def running(directory: Path) -> dict[int, Process]:
    """Return a service's processes by pid."""
    found = (_read(path) for path in directory.glob(f"{_PREFIX}*"))
    return {process.pid: process for process in found if process is not None}


def _open(path: Path) -> BinaryIO:
    # Root reads these files too, and the service could have put anything in their place.
    return open(path, "rb", opener=partial(system.open_nonblocking, follow_symlinks=False))


def _read(path: Path) -> Process | None:
    with suppress(OSError, ValueError, TypeError, LookupError, RecursionError):
        with _open(path) as file:
            if system.try_lock(file.fileno(), shared=True):
                return None
            # An update is another line, which counts once it is complete.
            process = Process(**json.loads((file.read(_MAX_BYTES) or b"").split(b"\n")[-2]))
        return process if path.name == f"{_PREFIX}{process.pid}" else None
    return None


def report_cut(directory: Path, pid: int, text: str) -> None:
    """Leave the result of a drain until the next process starts, unless the disk is full."""
    with suppress(OSError):
        (directory / f"{_PREFIX}{pid}.cut").write_text(f"{text}\n")


def read_cut(directory: Path, pid: int) -> str | None:
    """Return what a process has cut, "" for nothing, or None if it has exited without saying."""
    with suppress(OSError), _open(directory / f"{_PREFIX}{pid}.cut") as file:
        if (line := file.read(_MAX_CUT_BYTES) or b"").endswith(b"\n"):
            return "".join(filter(str.isprintable, line.decode("ascii", "replace")))
    return None


@contextmanager
def registered(directory: Path, process: Process) -> Iterator[None]:
    """List this process for the duration of the block, unless the disk is full."""
    with ExitStack() as stack:
        with suppress(OSError):
            alive = {f"{_PREFIX}{pid}" for pid in running(directory)}
            for path in directory.glob(f"{_PREFIX}*"):
                if path.name not in alive:
                    path.unlink()
            stack.enter_context(system.file_lock(directory / f"{_PREFIX}{process.pid}"))
            update(directory, process)
        yield


def update(directory: Path, process: Process) -> None:
    """Change the description of a registered process, unless the disk is full."""
    with suppress(OSError), (directory / f"{_PREFIX}{process.pid}").open("ab") as file:
        file.write(json.dumps(asdict(process)).encode() + b"\n")
