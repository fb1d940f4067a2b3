"""Applies a unit's system call filter with libseccomp, as systemd does.

Usage: `python -m tests.support.processes.syscall_filter UNIT PROGRAM [ARGUMENT ...]`.
"""

import ctypes
import errno
import os
import re
import subprocess
import sys
from pathlib import Path

_ALLOW, _ERROR = 0x7FFF0000, 0x00050000


def allowed_syscalls(unit: Path) -> set[str]:
    """Return the names of the system calls that a unit allows."""
    found = expand_syscalls("@default")
    lines = re.findall(r"^SystemCallFilter=(~?)(.+)$", unit.read_text(), re.MULTILINE)
    assert lines, f"{unit.name} has no filter"
    for negated, names in lines:
        named = {call for name in names.split() for call in expand_syscalls(name)}
        found = found - named if negated else found | named
    return found


def expand_syscalls(name: str) -> set[str]:
    """Expand a set such as @system-service, or a single name, into system call names."""
    if not name.startswith("@"):
        return {name}
    argv = ["systemd-analyze", "--no-pager", "syscall-filter", name]
    output = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    members = [line.strip() for line in output.splitlines()[1:]]
    return {
        call for entry in members if entry and entry[0] != "#" for call in expand_syscalls(entry)
    }


def exec_with_filter(unit: Path, argv: list[str]) -> None:
    """Apply a unit's system call filter and exec a program."""
    names = allowed_syscalls(unit)
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(_ERROR | errno.EPERM))
    for name in names:
        number = seccomp.seccomp_syscall_resolve_name(name.encode())
        # The kernel or libseccomp may not know very new or very old system calls.
        if number >= 0 and seccomp.seccomp_rule_add(rules, _ALLOW, number, 0):
            raise OSError(f"no rule for {name}")
    if seccomp.seccomp_load(rules):
        raise OSError("the filter is not taken")
    os.execv(argv[0], argv)


if __name__ == "__main__":
    exec_with_filter(Path(sys.argv[1]), sys.argv[2:])
