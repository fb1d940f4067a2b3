"""Ends a child process when its parent dies (contract 11.1, 12.1)."""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1
# Loaded before any fork: between fork and exec nothing may be imported or loaded.
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None


def exit_with_parent(parent: int) -> bool:
    """Tell the kernel to kill this process when its parent ends (PR_SET_PDEATHSIG, Linux).

    The signal follows the thread that started this process. Return False if the parent has already
    ended. It may be called between fork and exec.
    """
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    return os.getppid() == parent


def die_with(parent: int) -> None:
    """Call `exit_with_parent` between fork and exec, and exit if the parent has already ended."""
    if not exit_with_parent(parent):
        os._exit(1)
