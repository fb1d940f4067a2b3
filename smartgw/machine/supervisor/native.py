"""Compiles the data path in the background, into the machine's directory."""

import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

from smartgw.base.build import native
from smartgw.base.build.compiler import missing_prerequisite
from smartgw.base.os import locks
from smartgw.base.os.resources import has_memory_to_compile
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.supervisor.processes import Process

_log = logging.getLogger(__name__)


def native_environment(directory: MachineDirectory) -> dict[str, str]:
    """Return the variables with which a process finds the machine's compiled modules.

    The service user cannot write to the Python environment, where they are normally stored.
    """
    return {native.VARIABLE: os.environ.get(native.VARIABLE) or str(directory.data)}


def should_compile(directory: MachineDirectory) -> bool:
    """Return whether the data path can be compiled and has not been.

    A source checkout is never compiled unasked, because every edit would invalidate the build.
    """
    location = native_environment(directory)[native.VARIABLE]
    if location == "off" or native.is_checkout() or native.build_dir(location).is_dir():
        return False
    if not has_memory_to_compile():
        return False
    if not (find_spec("mypyc") and find_spec("setuptools")):
        return False
    return missing_prerequisite() is None


@contextmanager
def announce_build(directory: MachineDirectory) -> Iterator[None]:
    """Let the gateway see that a build is under way, so that its status says so."""
    path = Path(native_environment(directory)[native.VARIABLE], native.BUILD_LOCK)
    with ExitStack() as cleanup:
        with suppress(OSError):  # the build reports a directory that is not writable
            locks.try_lock(cleanup.enter_context(path.open("wb")).fileno())
        yield


async def compile_data_path(directory: MachineDirectory, command: list[str]) -> bool:
    """Run `smartgw compile` at the lowest priority, and return whether it succeeded."""
    _log.info("compiling the data path in the background")
    log = directory.log("compile")
    log.unlink(missing_ok=True)
    process = Process.start(
        command, log, env=native_environment(directory), prepare=_yield_to_others
    )
    try:
        await process.exited.wait()
    finally:
        process.kill()
    if process.code != 0:
        _log.warning("the data path stays uncompiled: the build %s", process.describe_exit(log))
    return process.code == 0


def _yield_to_others() -> None:
    with suppress(OSError):
        os.nice(19)
        # If memory runs out, the kernel should kill the build rather than the gateway.
        Path("/proc/self/oom_score_adj").write_bytes(b"1000")
