"""Follows a directory with one file for each app.

It polls, which works on every system and file system: the directory itself often, because that
shows added and removed files, and each of its files less often.
"""

import asyncio
import os
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from smartgw_hosts import system
from smartgw_hosts.containers.app_file import is_app_file, parse_app_file, source_of
from smartgw_hosts.containers.labels import LabelError
from smartgw_hosts.containers.model import Container, Inventory, LabelProblem
from smartgw_hosts.text import read_text

MAX_FILE_BYTES: Final = 16_384
POLL_SECONDS: Final = 0.2
SCAN_SECONDS: Final = 0.9
SETTLE_SECONDS: Final = 0.35
"""How long a file must stay unchanged, or absent, before that counts. Editors save in steps."""

type _Stamp = tuple[int, ...]
"""What shows a change of a file, beginning with the time of its last write."""


@dataclass(frozen=True, slots=True)
class _File:
    """A file as it was last read. If it has an `error`, `containers` are its last valid ones."""

    stamp: _Stamp = ()
    containers: Sequence[Container] = ()
    error: str = ""


class DirectorySource:
    """A `Source` for the files in one directory. It never writes to it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files: dict[str, _File] = {}
        self._changing: dict[str, tuple[_Stamp | None, float]] = {}
        """The files that differ from `_files`, and since when they have been as they are now."""
        self._stamp: _Stamp | None = None
        self._scan_at = 0.0
        self._error = ""

    async def run(self, publish: Callable[[Inventory], None]) -> None:
        """Publish the apps whenever they change, until canceled."""
        # The first inventory replaces that of an earlier process, so it must have every file.
        await asyncio.to_thread(self.poll, time.monotonic())
        if self._changing:
            await asyncio.sleep(SETTLE_SECONDS + POLL_SECONDS)
            await asyncio.to_thread(self.poll, time.monotonic())
        publish(published := self.inventory())
        while True:
            await asyncio.sleep(POLL_SECONDS)
            has_read = await asyncio.to_thread(self.poll, time.monotonic())
            if has_read and (inventory := self.inventory()) != published:
                publish(published := inventory)

    def rejected(self, problems: Sequence[LabelProblem]) -> None:
        """Do nothing, because the agent logs them."""

    def inventory(self) -> Inventory:
        """Return what the last `poll` has found."""
        problems = [LabelProblem("the agent's directory", self._error)] if self._error else []
        for name, file in self._files.items():
            if file.error:
                effect = " (its last valid version is still served)" if file.containers else ""
                problems.append(LabelProblem(source_of(name), file.error + effect))
        containers = tuple(each for file in self._files.values() for each in file.containers)
        return Inventory(containers=containers, problems=tuple(problems))

    def poll(self, now: float) -> bool:
        """Read what has changed and settled. Return whether there was anything. This blocks."""
        stamp = _stamp(self._path, stat.S_IFDIR)
        if stamp == self._stamp and now < self._scan_at and not self._changing:
            return False
        self._stamp = stamp
        self._scan_at = now + SCAN_SECONDS
        error_before = self._error
        stamps = self._scan()
        changing, self._changing = self._changing, {}
        has_changed = self._error != error_before
        for name in sorted(stamps.keys() | self._files.keys()):
            stamp = stamps.get(name)
            if name in self._files and self._files[name].stamp == stamp:
                continue
            earlier, since = changing.get(name, (stamp, now))
            if earlier != stamp:
                since = now
            is_old = stamp is not None and time.time() - stamp[0] / 1e9 >= SETTLE_SECONDS
            if (is_old or now - since >= SETTLE_SECONDS) and self._read(name, stamp):
                has_changed = True
            else:
                self._changing[name] = stamp, since
        return has_changed

    def _scan(self) -> dict[str, _Stamp]:
        try:
            names = os.listdir(self._path)
        except FileNotFoundError, NotADirectoryError:
            self._error = "it does not exist, so no app is served; create it again"
            return {}
        except OSError as error:
            self._error = f"cannot list it ({error.strerror}); its known apps are still served"
            return {name: file.stamp for name, file in self._files.items()}
        self._error = ""
        folder = os.path.join(self._path, "")
        return {
            name: stamp
            for name in filter(is_app_file, names)
            if (stamp := _stamp(folder + name, stat.S_IFREG)) is not None
        }

    def _read(self, name: str, stamp: _Stamp | None) -> bool:
        """Take over a file's change. Return False if it has changed again meanwhile."""
        if stamp is None:
            del self._files[name]
            return True
        path = self._path / name
        kept = replace(self._files.get(name, _File()), stamp=stamp)
        try:
            file = _File(stamp, _load(path, modified=max(1, stamp[0] // 1_000_000)))
        except LabelError as error:
            file = replace(kept, error=str(error))
        except PermissionError:
            # Tried again, because Windows locks the file during a write or a virus scan.
            file = replace(kept, stamp=(), error="permission denied; let the agent's user read it")
        except OSError as error:
            file = replace(kept, error=f"cannot be read: {error.strerror}")
        if _stamp(path, stat.S_IFREG) != stamp:
            return False
        self._files[name] = file
        return True


def _load(path: Path, modified: int) -> list[Container]:
    """Raises OSError and LabelError."""
    containers = parse_app_file(path.name, read_text(path, MAX_FILE_BYTES), modified)
    if not system.HAS_UNIX_SOCKETS and any(each.socket for each in containers):
        raise LabelError("key address is a Unix socket, which Windows lacks; use the app's port")
    return containers


def _stamp(path: Path | str, kind: int) -> _Stamp | None:
    """Return None for another `kind` of file, such as a pipe, which would block its reader."""
    with suppress(OSError):
        status = os.stat(path)
        if stat.S_IFMT(status.st_mode) == kind:
            return status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino
    return None
