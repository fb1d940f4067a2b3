"""Runs `smartgw` on Linux without the calls that another system lacks.

Usage: python -m tests.support.processes.other_system darwin|win32 ARGUMENT ...

This takes the product's branches for that system, but cannot imitate its kernel.
"""

import asyncio
import fcntl
import importlib
import os
import re
import runpy
import signal
import sys
import sysconfig
from types import ModuleType

from tests.support.paths import REPO

LINUX_ONLY = {
    "os": r"sched_.*affinity|pidfd_open|memfd_create|eventfd|fdatasync|pipe2|O_PATH|O_TMPFILE",
    "select": r"epoll|POLLRDHUP",
    "socket": r"TCP_(?!NODELAY).*|SO_PEERCRED|MSG_MORE|SOCK_NONBLOCK|SOCK_CLOEXEC",
    "time": r"CLOCK_BOOTTIME",
}
UNIX_ONLY = {
    "os": r"[gs]ete?[ug]id|f?chown|fchmod|fork|symlink|sysconf|O_(NONBLOCK|CLOEXEC|NOFOLLOW)",
    "select": r"poll|POLL.*",
    "signal": r"SIG(HUP|KILL|PIPE|USR.)",
    "socket": r"MSG_DONTWAIT|SO_REUSEPORT",
    "time": r"clock_gettime",
}


def remove(patterns: dict[str, str]) -> None:
    for module, pattern in patterns.items():
        names = vars(importlib.import_module(module))
        for name in list(filter(re.compile(pattern).fullmatch, names)):
            del names[name]


def hide_linux_files(event: str, arguments: tuple[object, ...]) -> None:
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(arguments[0])


def hide_gateway_packages() -> None:
    """Hide the main dependencies that the installer leaves out for a host."""
    lock = (REPO / "infra/locks/host.lock").read_text()
    for package in ("brotli", "cryptography", "dnspython", "hiredis", "pydantic", "redis"):
        if f"\n{package}==" not in lock:
            vars(sys)["modules"][package.removesuffix("python")] = None


def imitate(platform: str) -> None:
    hide_gateway_packages()
    # The standard library has to choose its own implementations for the real system.
    for module in ("ctypes", "getpass", "shutil", "tempfile", "urllib.request", "uuid"):
        importlib.import_module(module)
    sysconfig.get_config_vars()
    remove(LINUX_ONLY)
    vars(os)["process_cpu_count"] = os.cpu_count  # as without `sched_getaffinity`
    sys.addaudithook(hide_linux_files)
    os.environ["SMARTGW_NATIVE"] = "off"
    if platform == "darwin":
        vars(fcntl)["F_FULLFSYNC"] = 51
    else:
        remove(UNIX_ONLY)
        del asyncio.SelectorEventLoop.add_signal_handler
        vars(signal)["SIGBREAK"] = signal.SIGQUIT
        vars(sys)["modules"].update(dict.fromkeys(("fcntl", "grp", "pwd", "resource", "uvloop")))
        msvcrt = sys.modules["msvcrt"] = ModuleType("msvcrt")
        vars(msvcrt).update(locking=fcntl.lockf, LK_NBLCK=fcntl.LOCK_EX)
        vars(sys.modules["ssl"])["enum_certificates"] = lambda store: []
    sys.platform = platform


if __name__ == "__main__":
    imitate(sys.argv.pop(1))
    runpy.run_module("smartgw", run_name="__main__")
