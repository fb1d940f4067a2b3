"""File operations that are atomic and survive a power loss."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from smartgw_hosts.system import replace_file, set_permissions, sync_path

_DISK_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS)


@contextmanager
def open_atomic(
    path: Path,
    *,
    mode: int = 0o600,
    sync: bool = True,
    random_name: bool = False,
    overwrite: bool = True,
    dir_fd: int | None = None,
) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces `path` if the block succeeds.

    A symbolic link at either name is replaced, and never followed.

    Args:
        mode: The file's permissions, regardless of the umask.
        sync: Whether to sync the file and its directory, so that the write survives a power loss.
        random_name: Set this if writers can overlap, or if the directory has the user's own files.
            By default, the temporary name is `NAME.new`, so that the next write cleans up after a
            killed process.
        overwrite: If false, raise FileExistsError instead of replacing an existing file.
        dir_fd: The directory that `path` is relative to.

    Raises:
        OSError: The file cannot be written.
    """
    name = f".{path.name}.{os.urandom(8).hex()}" if random_name else f"{path.name}.new"
    temporary = path.with_name(name)
    with suppress(FileNotFoundError):
        os.unlink(temporary, dir_fd=dir_fd)
    try:
        with open(temporary, "xb", opener=partial(os.open, mode=mode, dir_fd=dir_fd)) as file:
            if mode & 0o077:  # avoided otherwise, because some file systems reject chmod
                set_permissions(file.fileno(), mode)
            yield file
            if sync:
                file.flush()
                os.fsync(file.fileno())
        if overwrite:
            replace_file(temporary, path, dir_fd)
        else:
            _rename_exclusive(temporary, path, dir_fd)
    except BaseException as error:
        with suppress(OSError):
            os.unlink(temporary, dir_fd=dir_fd)
        # A failed write names no file, and the temporary name means nothing to a user.
        if isinstance(error, OSError) and (
            error.errno in _DISK_ERRORS or error.filename == os.fspath(temporary)
        ):
            error.filename = os.fspath(path)
        raise
    if sync:
        sync_path(path.parent, dir_fd=dir_fd)


def _rename_exclusive(source: Path, target: Path, dir_fd: int | None) -> None:
    try:
        os.link(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    except OSError:
        # On a file system without hard links, claim the name first. This fails if it is taken.
        os.close(os.open(target, os.O_CREAT | os.O_EXCL, 0o600, dir_fd=dir_fd))
        replace_file(source, target, dir_fd)
    else:
        os.unlink(source, dir_fd=dir_fd)


def write_atomic(path: Path, content: str | bytes, *, mode: int = 0o600, sync: bool = True) -> None:
    """Replace a file, which by default only its owner can read. See `open_atomic`."""
    with open_atomic(path, mode=mode, sync=sync) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def make_directory(path: Path, *, mode: int = 0o700) -> None:
    """Durably create a directory and its parents, unless it exists. Raises OSError.

    Syncing a file does not sync the entries of the directories that lead to it.
    """
    missing = [folder for folder in (path, *path.parents) if not os.path.exists(folder)]
    path.mkdir(mode=mode, parents=True, exist_ok=True)
    for folder in missing:
        sync_path(folder.parent)


def remove_file(path: Path) -> None:
    """Durably delete a file, if it exists. Raises OSError."""
    with suppress(FileNotFoundError):
        path.unlink()
        sync_path(path.parent)


def sync_tree(root: Path) -> None:
    """Flush a directory and its contents, skipping files that vanish meanwhile. Raises OSError."""
    for path in (*root.rglob("*"), root):
        with suppress(FileNotFoundError):
            sync_path(path)
