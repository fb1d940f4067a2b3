"""Reports a production gateway that runs without compiled code."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from smartgw.base.build import native
from smartgw.base.build.extras import build_tools_command
from smartgw.base.os import locks
from smartgw.control.health.problems import NOT_COMPILED
from smartgw.settings.sections.listen import ListenConfig
from smartgw.settings.values import split_host_port
from smartgw.telemetry.problem import Finding

_COMPILE_CHECKOUT: Final = "`./run smartgw compile` in the checkout"
_COMPILING: Final = replace(
    NOT_COMPILED,
    message="{gateway} is compiling its data path in the background.",
    effect="Until the build has finished, each request takes much more CPU time.",
    next="Wait a few minutes. The gateway switches to the compiled code without downtime.",
)


def is_build_running() -> bool:
    """Return whether this gateway's supervisor is compiling the data path."""
    if sys.platform == "linux" and (location := os.environ.get(native.VARIABLE)):
        with suppress(OSError):
            return locks.is_locked(Path(location, native.BUILD_LOCK))
    return False


def compilation_findings(
    listen: ListenConfig,
    *,
    compiled: bool,
    building: bool,
    disabled: bool,
    checkout: bool,
    has_memory: bool,
    platform: str,
    missing_prerequisite: Callable[[], str | None],
) -> Iterator[Finding]:
    """Yield a finding if the gateway is not compiled, unless it is only used for development.

    A source checkout that only local clients can reach counts as development.

    Args:
        compiled: Whether the gateway uses compiled modules.
        building: Whether a background build is under way.
        disabled: Whether the environment turns compiled modules off.
        checkout: Whether the gateway runs from a source checkout.
        has_memory: Whether the machine has enough memory for the build.
        platform: The value of `sys.platform`. Only Linux is supported in production.
        missing_prerequisite: Returns what a build would lack on this machine, if anything.
    """
    if compiled or not has_memory or platform != "linux":
        return
    addresses = (*listen.http, *listen.https, *listen.edge, *listen.private)
    if checkout and all(map(_is_loopback, addresses)):
        return
    if building:
        yield Finding(_COMPILING)
        return
    if disabled:
        fix = "Remove SMARTGW_NATIVE=off from the gateway's environment"
    elif missing_prerequisite() is None:
        fix = f"Run {_COMPILE_CHECKOUT if checkout else '`smartgw compile`'}"
    elif checkout:  # the supervisor compiles only releases
        fix = f"Run `{build_tools_command()}`, and {_COMPILE_CHECKOUT}"
    else:
        fix = f"Run `{build_tools_command()}` (in a manual setup, also `smartgw compile`)"
    yield Finding(NOT_COMPILED, {"fix": fix})


def _is_loopback(address: str) -> bool:
    host, _ = split_host_port(address)
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
