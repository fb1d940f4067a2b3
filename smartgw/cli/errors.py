"""The error that ends a command."""


class CommandError(Exception):
    """A command failed. The message is one line for the user, the exit code is 1."""
