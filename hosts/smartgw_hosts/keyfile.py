"""Reads and writes the file with a host's private key.

The file has `smartgw-seed:` and the seed in base64url. Only its owner may read it. If others can,
the file is refused, because they may have read the key.
"""

import os
import stat
from pathlib import Path

from nacl.utils import random

from smartgw_hosts.protocol.identity import SEED_BYTES, Identity, decode64, encode64

_PREFIX = "smartgw-seed:"
_MOST_BYTES = 256


class KeyFileError(Exception):
    """A key file that cannot be used. The message has the file, the reason and the remedy."""


def generate(path: str | Path) -> Identity:
    """Create a key in a new file with mode 0600. Raises KeyFileError if the file exists."""
    seed = random(SEED_BYTES)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        raise KeyFileError(
            f"{path}: exists, and a key is never overwritten; `smartgw keypairs show {path}` tells "
            "its public key (its entry too, with --host, --app and --cluster); "
            "for a new key move it away or choose another name"
        ) from None
    except OSError as error:
        raise KeyFileError(f"{path}: cannot be created ({error.strerror})") from None
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(f"{_PREFIX}{encode64(seed)}\n".encode("ascii"))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        # A file without a whole key would only be in the way of the next attempt.
        os.unlink(path)
        raise KeyFileError(f"{path}: cannot be written ({error.strerror})") from None
    return Identity.from_seed(seed)


def make_folder(path: str | Path) -> None:
    """Create the folder for a key file with mode 0700, unless it exists.

    Raises KeyFileError if that fails.
    """
    folder = Path(path).parent
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        reason = "a file is in its place" if isinstance(error, FileExistsError) else error.strerror
        raise KeyFileError(f"{folder}: cannot be made a folder ({reason})") from None


def load(path: str | Path) -> Identity:
    """Read a key file. Raises KeyFileError if it is invalid or others can read it."""
    try:
        with open(path, "rb", opener=open_at_once) as file:
            # Asked of the open file, so that what is judged is what is read.
            _check_mode(path, os.fstat(file.fileno()).st_mode)
            content = file.read(_MOST_BYTES)
    except OSError as error:
        raise KeyFileError(
            f"{path}: cannot be read ({error.strerror}); make a key with `smartgw keypairs create`"
        ) from None
    try:
        return Identity.from_seed(_seed(content.decode("ascii")))
    except ValueError:
        # The cause is left out, and its context too: either could show a part of the seed.
        pass
    raise KeyFileError(
        f"{path}: not a key file (one line, {_PREFIX} and 43 characters of base64url); "
        "restore it, or make a new key with `smartgw keypairs create` and enroll that"
    )


def open_at_once(path: str, flags: int) -> int:
    """Open a file without blocking, so that a FIFO at this path is refused and not waited for."""
    return os.open(path, flags | os.O_NONBLOCK)


def _check_mode(path: str | Path, mode: int) -> None:
    if not stat.S_ISREG(mode):
        raise KeyFileError(f"{path}: not a file; name the file that `smartgw keypairs create` made")
    if mode & 0o077:
        raise KeyFileError(
            f"{path}: open to group or others (mode {stat.S_IMODE(mode):04o}); "
            f"run `chmod 600 {path}`, and make a new key if anyone may have read this one"
        )


def _seed(content: str) -> bytes:
    line = content.removesuffix("\n")
    if not line.startswith(_PREFIX):
        raise ValueError("no prefix")
    return decode64(line.removeprefix(_PREFIX))
