"""Terminates a child process when its parent dies."""

__lazy_modules__ = ()  # nothing may be imported between fork and exec

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1
# Loaded before forking, because nothing may be imported or loaded between fork and exec.
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None


def exit_with_parent(parent: int) -> bool:
    """Have the kernel kill this process when its parent exits (PR_SET_PDEATHSIG, Linux).

    The signal is tied to the thread that started this process. Return False if the parent has
    already exited. Safe to call between fork and exec.
    """
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    return os.getppid() == parent


def die_with(parent: int) -> None:
    """Call `exit_with_parent` between fork and exec, and exit if the parent is already gone."""
    if not exit_with_parent(parent):
        os._exit(1)
