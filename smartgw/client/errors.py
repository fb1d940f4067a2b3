"""The exception that makes a command fail, and the words for a file that it cannot use."""

import errno
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

FILE_ERROR_ADVICE: Final[dict[int | None, str]] = {
    errno.ENOSPC: "free up disk space",
    errno.EDQUOT: "free up disk space or raise the quota",
    errno.EROFS: "mount the file system for writing",
    errno.EIO: "check the disk",
    errno.EACCES: "switch to root or to the file's owner",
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


def explain_file_error(error: OSError, location: str | Path) -> str:
    """Say what failed, where and how to fix it. `location` is used if the error names no file."""
    text = f"{error.filename or location}: {error.strerror or error}"
    advice = FILE_ERROR_ADVICE.get(error.errno)
    return f"{text}; {advice}, and run this command again" if advice else text
