"""Chooses the number of workers at each start, because machines and containers get resized."""

import os
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Final

from smartgw.base.os import resources
from smartgw_hosts.text import read_text

_VARIABLE: Final = "SMARTGW_PROCESSES__WORKERS"
_BYTES_PER_PROCESS: Final = 448 << 20
"""Leaves room for connections and buffers, and for a second set of processes during an upgrade."""
_MAX_DEFAULT_WORKERS: Final = 8
"""Every host keeps tunnels to every worker, so unused workers are not free."""
MAX_PREDECESSORS: Final = 4
"""A key rotation replaces the gateway up to four times, which should not end any stream."""
_IDLE_PROCESS_BYTES: Final = 128 << 20
_SERVERS_BYTES: Final = 192 << 20
"""For the supervisor, NATS and Valkey."""


def default_workers(cores: float, memory_bytes: int) -> int:
    """Return the number of workers for a machine.

    One core and one process's memory are left for the control process, NATS and Valkey.
    """
    processes = min(int(cores), memory_bytes // _BYTES_PER_PROCESS)
    return max(1, min(processes - 1, _MAX_DEFAULT_WORKERS))


def max_predecessors(workers: int, memory_bytes: int) -> int:
    """Return how many replaced gateways may finish their streams next to the serving gateway."""
    gateways = (memory_bytes - _SERVERS_BYTES) // ((workers + 1) * _IDLE_PROCESS_BYTES)
    return max(1, min(gateways - 1, MAX_PREDECESSORS))


def effective_workers(config: Path) -> int:
    """Return the number of workers that the next gateway gets, if its settings are valid."""
    chosen = str(os.environ.get(_VARIABLE) or configured_workers(config))
    if chosen.isdecimal():
        return int(chosen)
    return default_workers(resources.cores(), resources.memory())


def configured_workers(config: Path) -> object:
    """Return `processes.workers` from smartgw.toml, or None if it is unset or unreadable."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        return tomllib.loads(read_text(config))["processes"]["workers"]
    return None


def workers_environment(config: Path) -> dict[str, str]:
    """Return the variable that sets the number of workers, unless the operator has set a number."""
    if _VARIABLE in os.environ or configured_workers(config) is not None:
        return {}
    return {_VARIABLE: str(default_workers(resources.cores(), resources.memory()))}
