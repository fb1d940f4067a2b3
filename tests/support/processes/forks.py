"""Starts child programs in their own sessions, so that they exit when this process does.

Python programs can run as forks of this process, which start faster and share its memory.
"""

import contextlib
import gc
import logging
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
    """Start a program and return its PID.

    Args:
        command: The program and its arguments.
        env: The program's environment.
        output: The file descriptor for stdout.
        errors: The file descriptor for stderr. Defaults to `output`.
        imported: Run the command, which must be `python -Pm MODULE ...`, in a fork without exec.
            This process must have no threads, and should have imported most of the modules.
    """
    parent = os.getpid()
    if imported:
        gc.freeze()  # Garbage collection in the fork would copy the shared pages.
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
            _reset_inherited_state(*outputs)
            if not imported:
                os.execvpe(command[0], list(command), env)
            code = _run_module(command, env)
    except OSError as error:
        print(f"{command[0]}: {error.strerror}", file=sys.stderr)
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(code)


def _reset_inherited_state(output: int, errors: int) -> None:
    """Reset signal handlers and file descriptors as if a new program had started."""
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(output, 1)
    os.dup2(errors, 2)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


def _run_module(command: Sequence[str], env: Mapping[str, str]) -> int:
    """Run a module like `python -m` does, and return the exit code."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    variables = dict(env)  # `env` may be os.environ, which is cleared next
    os.environ.clear()
    os.environ.update(variables)
    sys.argv = list(command[2:])
    # `runpy` warns if the module to run has already been imported.
    is_package = hasattr(sys.modules.get(command[2]), "__path__")
    sys.modules.pop(f"{command[2]}.__main__" if is_package else command[2], None)
    try:
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    except SystemExit as exit_error:
        if exit_error.code is None or isinstance(exit_error.code, int):
            return exit_error.code or 0
        print(exit_error.code, file=sys.stderr)
        return 1
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        logging.shutdown()  # `os._exit` would drop the lines that are still queued
    return 0
