"""A disk that loses its unsynced writes in a power cut. Requires root and loop devices.

The disk is an ext4 image. As in xfstests, a power cut shuts the file system down without flushing
its journal or the page cache, and the next mount recovers from what had reached the image.
"""

import fcntl
import os
import socket
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from tests.support.machines.disk_guard import thaw

_FIFREEZE = 0xC0045877
_EXT4_IOC_SHUTDOWN = 0x8004587D
_NOLOGFLUSH = struct.pack("I", 2)
_MOUNT_OPTIONS = (
    "loop",
    "commit=600",  # Commit the journal only when a program asks for it.
    "noauto_da_alloc",  # By default, ext4 covers for programs that rename a file before syncing it.
    "nobarrier",  # A write is safe once it is in the image, so syncing need not wait for hardware.
    "noinit_itable",  # Keep the image sparse.
)


class Disk:
    """An empty file system that is mounted at `path` while it is used as a context manager.

    Its image is a sparse file of `size` bytes next to `path`.
    """

    def __init__(self, path: Path, size: int = 8 << 30) -> None:
        self.path = path.resolve()
        self._image = self.path.with_name(f"{self.path.name}.img")
        self._size = size

    def __enter__(self) -> Self:
        self.path.mkdir(parents=True, exist_ok=True)
        with self._image.open("xb") as image:
            image.truncate(self._size)
        _run("mkfs.ext4", "-q", "-m0", "-Elazy_itable_init,lazy_journal_init", self._image)
        self._mount()
        (self.path / "lost+found").rmdir()
        self.path.chmod(0o700)
        self.sync()
        return self

    def __exit__(self, *_: object) -> None:
        _run("umount", "--lazy", self.path)
        self._image.unlink()

    def sync(self) -> None:
        """Make everything that has been written so far survive a power cut."""
        _run("sync", "--file-system", self.path)

    def cut_power(self) -> None:
        """Discard all unsynced writes, and mount the disk again.

        Kill the processes that use the disk first, because they would see I/O errors.
        """
        self._shut_down()
        _run("umount", "--lazy", self.path)
        # Another mount namespace may keep the dead file system alive, and mounting the same image
        # would return that file system again.
        copy = self._image.with_suffix(".copy")
        _run("cp", "--sparse=always", self._image, copy)
        copy.replace(self._image)
        self._mount()

    @contextmanager
    def stalled(self, guard: socket.socket) -> Iterator[None]:
        """Make every write wait until the block ends. `guard` comes from `start_guard`."""
        with self._open() as descriptor:
            socket.send_fds(guard, [b"."], [descriptor])
            fcntl.ioctl(descriptor, _FIFREEZE)
            try:
                yield
            finally:
                thaw(descriptor)

    def _mount(self) -> None:
        _run("mount", "-t", "ext4", "-o", ",".join(_MOUNT_OPTIONS), self._image, self.path)

    def _shut_down(self) -> None:
        with self._open() as descriptor:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, _NOLOGFLUSH)

    @contextmanager
    def _open(self) -> Iterator[int]:
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            # Without the mount, an ioctl would stop the file system of the computer itself.
            if _backing_file(descriptor) != self._image:
                raise RuntimeError(f"{self._image} is not mounted at {self.path}")
            yield descriptor
        finally:
            os.close(descriptor)


def can_create_disks() -> bool:
    """Return whether `Disk` works here. Most containers have no loop devices."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            with Disk(Path(folder, "probe"), size=16 << 20) as disk:
                disk.cut_power()
        except OSError, RuntimeError:
            return False
    return True


def _backing_file(descriptor: int) -> Path | None:
    """Return the image that contains an open file, or None if the file is not on a loop device."""
    device = os.fstat(descriptor).st_dev
    attribute = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
    return Path(attribute.read_text().removesuffix("\n")) if attribute.exists() else None


def _run(*command: str | Path) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{command[0]} failed: {result.stderr.strip()}")
