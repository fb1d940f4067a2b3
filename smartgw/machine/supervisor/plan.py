"""The description of a machine that is about to be set up."""

from dataclasses import dataclass, field
from typing import Final

from smartgw.features.gateways.records import Ports

_BYTES_PER_PROCESS: Final = 448 << 20
"""Leaves room for connections and buffers, and for a second set of processes during an upgrade."""
_MAX_DEFAULT_WORKERS: Final = 8
"""Every host keeps tunnels to every worker, so unused workers are not free."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePlan:
    """The fields of a `Machine` that are known before anything has been written to disk."""

    id: str
    address: str
    public_address: str
    ports: Ports = field(default_factory=Ports)
    workers: int = 1


def default_workers(cores: float, memory_bytes: int) -> int:
    """Return the number of workers for a machine.

    One core and one process's memory are left for the control process, NATS and Valkey.
    """
    processes = min(int(cores), memory_bytes // _BYTES_PER_PROCESS)
    return max(1, min(processes - 1, _MAX_DEFAULT_WORKERS))
