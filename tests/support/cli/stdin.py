"""Standard input for commands that run in the test's process."""

import io


def piped(content):
    """Return a stand-in for `sys.stdin` that delivers text or bytes through its buffer."""
    return io.TextIOWrapper(io.BytesIO(content.encode() if isinstance(content, str) else content))
