"""The exception that makes a command fail."""


class CommandError(Exception):
    """A command failed. Its one-line message is printed, and the exit code is 1.

    Attributes:
        reason: A code for callers that handle the failure, such as the API's reason, or empty.
    """

    def __init__(self, text: str, *, reason: str = "") -> None:
        super().__init__(text)
        self.reason = reason
