"""Starts programs in their own sessions, which end with this process.

Python programs can be forks of this process. They start faster and share its memory.
"""

import contextlib
import gc
import os
import runpy
import signal
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import NoReturn

from smartgw.base.os.parent import exit_with_parent


def start(
    command: Sequence[str],
    env: Mapping[str, str],
    output: int,
    *,
    errors: int | None = None,
    imported: bool = False,
) -> int:
    """Start a program with `output` as its standard output. Return its pid.

    Args:
        errors: its standard error, by default `output`.
        imported: the command is `python -Pm MODULE ...`. This process has imported most of its
            modules, and has no threads.
    """
    parent = os.getpid()
    if imported:
        gc.freeze()  # A collection in the fork would copy the memory that it shares.
    pid = os.fork()
    if pid == 0:
        _run(command, env, (output, output if errors is None else errors), parent, imported)
    return pid


def _run(
    command: Sequence[str],
    env: Mapping[str, str],
    outputs: tuple[int, int],
    parent: int,
    imported: bool,
) -> NoReturn:
    code = 127
    try:
        os.setsid()
        if exit_with_parent(parent):
            _forget_parent(*outputs)
            if not imported:
                os.execvpe(command[0], list(command), env)
            code = _run_module(command, env)
    except OSError as error:
        print(f"{command[0]}: {error.strerror}", file=sys.stderr)
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(code)


def _forget_parent(output: int, errors: int) -> None:
    """Reset signal handlers and descriptors to those of a new program."""
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(output, 1)
    os.dup2(errors, 2)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


def _run_module(command: Sequence[str], env: Mapping[str, str]) -> int:
    """Do the same as `python -m`. Return the exit code."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    variables = dict(env)  # it may be that of this process, which is cleared
    os.environ.clear()
    os.environ.update(variables)
    sys.argv = list(command[2:])
    # This process may have imported the module that runs, and `runpy` warns of that.
    is_package = hasattr(sys.modules.get(command[2]), "__path__")
    sys.modules.pop(f"{command[2]}.__main__" if is_package else command[2], None)
    try:
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            return end.code or 0
        print(end.code, file=sys.stderr)
        return 1
    except BaseException:
        traceback.print_exc()
        return 1
    return 0
