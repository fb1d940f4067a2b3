"""Changes this process's arguments, which every user can list with `ps`.

The system reads the arguments from the process's own memory, so they are overwritten there.
`sys.argv` is a copy, and keeps its values.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from smartgw.base.redaction import hide_secrets
from smartgw_hosts.system import overwrite_arguments

_SECRET_OPTIONS: Final = ("--header", "--join", "--token")
"""The options whose values are hidden even if they don't look like secrets."""


def hide_own_secrets() -> None:
    """Overwrite the command's secret arguments, as far as the system allows it."""
    command = [os.fsencode(word) for word in sys.argv[1:]]
    masked = [*mask_secrets(command)]
    if masked != command:
        interpreter = [os.fsencode(word) for word in sys.orig_argv[: -len(command)]]
        overwrite_arguments([*interpreter, *command], [*interpreter, *masked])


def set_command_line(*words: str) -> None:
    """Give a forked process a command line of its own, no longer than its parent's (Linux)."""
    with suppress(OSError):
        shown = Path("/proc/self/cmdline").read_bytes().removesuffix(b"\0")
        wanted = "\0".join(words).encode()
        overwrite_arguments([shown], [wanted.ljust(len(shown), b"\0")])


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
