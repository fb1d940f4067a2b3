"""Reads and writes a host's private key file.

The file contains `smartgw-seed:` followed by the seed in base64url. A file that anyone other than
its owner can access is rejected, because the key may have leaked.
"""

import errno
import os
import stat
from pathlib import Path

from nacl.utils import random

from smartgw_hosts import system
from smartgw_hosts.files import make_directory, open_atomic, write_atomic
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity, decode64, encode64
from smartgw_hosts.shell import shell
from smartgw_hosts.text import read_text

_PREFIX = "smartgw-seed:"


class KeyFileError(Exception):
    """A key file cannot be used. The message gives the path, the reason and the fix.

    Attributes:
        problem: the message without its advice about host keys, for other kinds of keys.
        advice: the rest of the message, or empty.
    """

    def __init__(self, problem: str, advice: str = "") -> None:
        super().__init__(f"{problem}; {advice}" if advice else problem)
        self.problem = problem
        self.advice = advice


class MalformedKeyFile(KeyFileError):
    """A key file can be read, but does not contain a key."""


def content_of(seed: bytes) -> str:
    """Return the content of the key file for a seed."""
    return f"{_PREFIX}{encode64(seed)}\n"


def generate(path: str | Path) -> Identity:
    """Create a key in a new file with mode 0600. Raises KeyFileError if the file exists."""
    seed = random(SEED_BYTES)
    try:
        with open_atomic(Path(path), random_name=True, overwrite=False) as file:
            file.write(content_of(seed).encode("ascii"))
    except FileExistsError:
        raise KeyFileError(
            f"{path}: the file already exists, and a key is never overwritten",
            shell(
                t"run `smartgw debug keypairs show {path}` to print its public key (add --host, "
                t"--app and --cluster for its enrollment command), or choose another name to "
                t"create a new key"
            ),
        ) from None
    except OSError as error:
        raise KeyFileError(f"{path}: cannot be created ({error.strerror})") from None
    return Identity.from_seed(seed)


def load_or_generate(path: Path) -> Identity:
    """Load a key, creating it so that a crash cannot leave a partial file. Raises KeyFileError."""
    if not path.exists():
        try:
            write_atomic(path, content_of(random(SEED_BYTES)))
        except OSError as error:
            raise KeyFileError(f"{path}: cannot be created ({error.strerror})") from None
    return load(path)


def make_folder(path: str | Path) -> None:
    """Create the folder for a key file with mode 0700, unless it exists.

    Raises KeyFileError if that fails.
    """
    folder = Path(path).parent
    try:
        make_directory(folder)
    except OSError as error:
        reason = (
            "a file with that name exists" if isinstance(error, FileExistsError) else error.strerror
        )
        raise KeyFileError(f"{folder}: cannot create the directory ({reason})") from None


def load(path: str | Path) -> Identity:
    """Read a key file. Raises KeyFileError if it is invalid or others can read it."""
    reason: str | None = f"expected one line: {_PREFIX} and 43 base64url characters"
    try:
        with open(path, "rb", opener=system.open_nonblocking) as file:
            # Check the open file rather than the path, to avoid a race.
            _check_mode(path, os.fstat(file.fileno()).st_mode)
            content = read_text(file)
    except OSError as error:
        if error.errno not in (errno.EILSEQ, errno.EFBIG):
            raise KeyFileError(
                f"{path}: cannot be read ({error.strerror})",
                "create a key with `smartgw debug keypairs create`",
            ) from None
        content, reason = "", error.strerror
    try:
        return Identity.from_seed(_parse_seed(content))
    except ValueError:
        # Raise outside the handler, because the cause or context could reveal part of the seed.
        pass
    raise MalformedKeyFile(
        f"{path}: not a key file ({reason})",
        "restore it, or create a new key with `smartgw debug keypairs create` and enroll the new "
        "key",
    )


def _check_mode(path: str | Path, mode: int) -> None:
    if not stat.S_ISREG(mode):
        raise KeyFileError(
            f"{path}: not a file", "specify a file created by `smartgw debug keypairs create`"
        )
    if system.shared_permissions(mode):
        raise KeyFileError(
            f"{path}: accessible by group or others (mode {stat.S_IMODE(mode):04o}); run `chmod "
            f"600 {path}`, and create a new key if this one may have been exposed"
        )


def _parse_seed(content: str) -> bytes:
    line = content.strip()
    if not line.startswith(_PREFIX):
        raise ValueError("no prefix")
    return decode64(line.removeprefix(_PREFIX))
