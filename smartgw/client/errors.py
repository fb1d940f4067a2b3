"""The exception that makes a command fail, and the words for a file that it cannot use."""

import errno
from typing import Final
lazy from pathlib import Path

DISK_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
_ADVICE: Final[dict[int | None, str]] = {
    errno.ENOSPC: "free up disk space",
    errno.EDQUOT: "free up disk space or raise the quota",
    errno.EROFS: "mount the file system for writing",
    errno.EIO: "check the disk",
    errno.EACCES: "switch to root or to the file's owner",
    errno.EPERM: "switch to root or to the file's owner",
}
"""What to do about the errors that the machine causes, rather than a bug."""


class CommandError(Exception):
    """A command failed. Its one-line message is printed, and the exit code is 1.

    Attributes:
        reason: A code for callers that handle the failure, such as the API's reason, or empty.
    """

    def __init__(self, text: str, *, reason: str = "") -> None:
        super().__init__(text)
        self.reason = reason


def explain_file_error(error: OSError, path: str | Path) -> str:
    """Say what failed, where and how to fix it. `path` is used if the error names no file."""
    text = f"{error.filename or path}: {error.strerror or error}"
    advice = _ADVICE.get(error.errno)
    return f"{text}; {advice}, and run this command again" if advice else text


def explain_uncaught(error: OSError) -> str | None:
    """Explain an error that ended a command, or return None if it may be a bug."""
    if error.filename and error.errno in _ADVICE:
        return explain_file_error(error, error.filename)
    if error.errno in DISK_FULL:  # `open_atomic` names its file, so this was a standard stream
        return (
            f"cannot write the output: {error.strerror}. The command may have taken effect, so "
            "check before you repeat it"
        )
    return None
