"""Removes secrets from this process's arguments, which every user can list with `ps`.

The system reads the arguments from the process's own memory, so they are overwritten there.
`sys.argv` is a copy, and keeps its values. Windows does not show arguments to other users.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from smartgw.base.redaction import hide_secrets

_SECRET_OPTIONS: Final = ("--header", "--join", "--token")
"""The options whose values are hidden even if they don't look like secrets."""


def hide_own_secrets() -> None:
    """Overwrite the command's secret arguments, as far as the system allows it."""
    command = [os.fsencode(word) for word in sys.argv[1:]]
    masked = [*mask_secrets(command)]
    if masked != command and sys.platform != "win32":
        interpreter = [os.fsencode(word) for word in sys.orig_argv[: -len(command)]]
        with suppress(ImportError, OSError, ValueError):  # a static build has no C library to load
            _overwrite(b"\0".join([*interpreter, *command]), b"\0".join([*interpreter, *masked]))


def mask_secrets(arguments: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the arguments, with every secret value replaced by as many `x` as it has bytes."""
    previous = b""
    for argument in arguments:
        has_name = argument.startswith(b"--") and b"=" in argument
        option, equals, value = argument.partition(b"=") if has_name else (b"", b"", argument)
        text = os.fsdecode(value)
        is_secret = os.fsdecode(option or previous) in _SECRET_OPTIONS or hide_secrets(text) != text
        # A NATS URL needs no scheme, and its user name alone can be a token.
        has_nats_login = (option or previous) == b"--nats" and b"@" in value
        yield option + equals + b"x" * len(value) if is_secret or has_nats_login else argument
        previous = argument


def _overwrite(arguments: bytes, replacement: bytes) -> None:
    import ctypes  # only commands with a secret pay for this import

    library = ctypes.CDLL(None)
    if sys.platform == "darwin":
        library._NSGetArgv.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p))
        start = library._NSGetArgv()[0][0]
    else:
        start = ctypes.c_void_p.in_dll(library, "program_invocation_name").value
    # A program that embeds Python, or changes its own title, may have other arguments.
    if start and ctypes.string_at(start, len(arguments)) == arguments:
        ctypes.memmove(start, replacement, len(replacement))
