"""Decides how much memory a gateway may use, and derives the limits that depend on it.

Every process of a gateway calls `memory_limit` itself. They all get the same result, because they
share their settings, environment and cgroup.
"""

import os
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.fair_share import connection_limits
from smartgw.base.os import descriptors, memory, resources
from smartgw_hosts.tunnel.windows import GROWTH_BUDGET_BYTES
lazy from smartgw.settings.gateway import Settings
lazy from smartgw.settings.sections.limits import LimitsConfig

_SUPERVISOR_VARIABLE: Final = "SMARTGW_DIR"
"""The supervisor sets this variable for the gateway that it starts."""
_SERVICES_BYTES: Final = 96 << 20
"""What the supervisor, NATS and Valkey need in a small installation."""
_RESERVE_DIVISOR: Final = 8
"""An eighth of the memory is left for the kernel, local hosts and the growth of NATS and Valkey."""
_MIN_GATEWAY_BYTES: Final = 192 << 20
"""The reserve never leaves less than this, because an idle gateway takes about 120 MiB."""
_MIN_WORKER_BYTES: Final = 160 << 20
"""Two such limits fit on a 512 MB machine, because each of them counts the program code that all
processes share.
"""
_SHARED_BYTES: Final = 32 << 20
"""What a worker's resident size counts although the control process has the same pages."""
_IDLE_BYTES: Final = 76 << 20
"""The resident size of a worker without records or connections."""
_IDLE_CONTROL_BYTES: Final = 136 << 20
"""The resident size of the control process without records, once it has served its API."""
_MAX_CONTROL_COST: Final = 1.25
"""The most that the control process takes for each byte that is counted as configuration."""
_TWO_PROCESS_SHARE: Final = 0.75
"""How much configuration fits in two processes, compared with one. Both hold a part of it."""
_ADJUSTMENT_STEP_BYTES: Final = 8 << 20
_CONFIG_SHARE: Final = 0.8
"""Above this share of its limit, a process starts to close connections."""
_MIN_CONFIG_BYTES: Final = 16 << 20
_MIN_CHECK_BYTES: Final = 48 << 20
CONNECTION_BYTES: Final = 32 << 10
"""The estimated memory of an idle TLS connection, which is a tenth more with a post-quantum key.

It only limits and ranks connections. Whether memory is low is always measured.
"""
_MIN_CONNECTIONS: Final = 2_048
"""One address gets half of these, which covers the default `limits.connections_per_address`."""
_MAX_STREAM_BUFFER_BYTES: Final = 512 << 20


class MemorySource(StrEnum):
    """Where a memory limit comes from."""

    SETTING = "setting"
    CONTAINER = "container"
    ADDRESS_SPACE = "address_space"
    MACHINE = "machine"


@dataclass(frozen=True, slots=True)
class MemoryLimit:
    """A gateway's memory limit.

    Attributes:
        total: The bytes for all of the gateway's processes.
        per_process: The resident bytes that each process that carries traffic may use. A large
            configuration changes this for a single worker. See `adjustment`.
    """

    total: int
    per_process: int
    source: MemorySource

    @property
    def stream_buffer_bytes(self) -> int:
        """How many bytes the HTTP/2 streams to hosts may buffer in each direction."""
        return min(_MAX_STREAM_BUFFER_BYTES, self.per_process // 4)

    @property
    def window_growth_bytes(self) -> int:
        """How much the windows of those streams may grow, so that full windows fit the buffers."""
        return min(GROWTH_BUDGET_BYTES, self.stream_buffer_bytes // 2)

    @property
    def check_bytes(self) -> int:
        """How many bytes it may take to decode a change, or to parse the rules in it."""
        return max(_MIN_CHECK_BYTES, self.per_process // 5)

    def config_bytes(self, workers: int) -> int:
        """Return how many bytes the configuration may take before a worker sheds any load.

        Records stay mostly in the control process, and compiled rules in the workers. If the
        processes have fixed parts of the memory, each needs room for the whole configuration.
        """
        if self._has_fixed_parts(workers):
            size = self.per_process * _CONFIG_SHARE - _IDLE_BYTES
        else:
            size = (self.total * _CONFIG_SHARE - _IDLE_CONTROL_BYTES) * _TWO_PROCESS_SHARE
        return max(_MIN_CONFIG_BYTES, int(size))

    def adjustment(self, workers: int, *, config: int, control: int) -> int:
        """Return the bytes to add to a single worker's limit, which may be negative.

        The limit grows with the configuration, but only into memory that the control process
        does not hold.

        Args:
            config: The estimated size of the configuration.
            control: The resident size of the control process. It counts only as far as the
                configuration explains it, so that a leak there does not turn visitors away.
        """
        if self._has_fixed_parts(workers):
            return 0
        control = min(control, _IDLE_CONTROL_BYTES + int(config * _MAX_CONTROL_COST))
        left = self.total + _SHARED_BYTES - control
        change = min(config, left - self.per_process)
        return int(change / _ADJUSTMENT_STEP_BYTES) * _ADJUSTMENT_STEP_BYTES

    def adjusted(self, adjustment: int) -> int:
        """Return a worker's limit. After a reload, `adjustment` may briefly be for the old one."""
        return max(self.per_process + adjustment, min(self.per_process, _MIN_WORKER_BYTES))

    def _has_fixed_parts(self, workers: int) -> bool:
        return workers > 1 or self.source is MemorySource.ADDRESS_SPACE

    def connections(self, limits: LimitsConfig) -> tuple[int, CapacityLimit]:
        """Return a process's maximum number of client connections, and the limit that sets it."""
        by_files, _ = connection_limits(descriptors.open_file_limit(), limits.connections)
        by_memory = max(_MIN_CONNECTIONS, (self.per_process - _IDLE_BYTES) // CONNECTION_BYTES)
        if by_memory < by_files:
            return by_memory, CapacityLimit.MEMORY
        if by_files < limits.connections:
            return by_files, CapacityLimit.OPEN_FILES
        return limits.connections, CapacityLimit.CONNECTIONS

    def buffered_body_bytes(self, limits: LimitsConfig) -> tuple[int, CapacityLimit]:
        """Return how many bytes of model calls a process may buffer, and the limit that sets it."""
        by_memory = self.per_process // 2
        if by_memory < limits.buffered_body_bytes:
            return by_memory, CapacityLimit.MEMORY
        return limits.buffered_body_bytes, CapacityLimit.HELD_BYTES


@dataclass(frozen=True, slots=True)
class SocketMemory:
    """The socket buffers of a cgroup, which the kernel counts toward that cgroup's memory limit.

    Attributes:
        statistics: The cgroup's `memory.stat`.
        allowance: The bytes of that limit that `limits.memory_mib` leaves unused.
    """

    statistics: Path
    allowance: int
    workers: int

    def used(self) -> int:
        """Return the bytes that count toward each worker's limit."""
        return max(0, memory.socket_buffers(self.statistics) - self.allowance) // self.workers


def socket_memory(settings: Settings, limit: MemoryLimit) -> SocketMemory | None:
    """Return None unless socket buffers can get the gateway killed.

    Outside a cgroup's limit, the kernel bounds them by itself (`tcp_mem`).
    """
    size = resources.memory()
    statistics = resources.memory_statistics(size)
    if statistics is None:
        return None
    available = _without_reserve(size) if os.environ.get(_SUPERVISOR_VARIABLE) else size
    allowance = max(0, available - limit.total)
    return SocketMemory(statistics, allowance, settings.processes.workers)


def memory_limit(settings: Settings) -> MemoryLimit:
    """Return the gateway's memory limit. This reads files, so don't call it for each request."""
    workers = settings.processes.workers
    if settings.limits.memory_mib is not None:
        return _divide(settings.limits.memory_mib << 20, workers, MemorySource.SETTING)
    size = resources.memory()
    if size not in resources.memory_limits():
        limit = _divide(_without_reserve(size), workers, MemorySource.MACHINE)
    elif os.environ.get(_SUPERVISOR_VARIABLE):
        # The supervisor, NATS and Valkey run in the same container or unit.
        limit = _divide(_without_reserve(size), workers, MemorySource.CONTAINER)
    else:
        limit = _divide(size, workers, MemorySource.CONTAINER)
    # A resource limit applies to each process separately, so it is not divided.
    address_space = memory.address_space_limit()
    if address_space is not None and address_space < limit.per_process:
        total = min(limit.total, address_space * (workers + 1))
        return MemoryLimit(total, address_space, MemorySource.ADDRESS_SPACE)
    return limit


def _without_reserve(size: int) -> int:
    """Return what is left for the gateway of `size` bytes that it shares with other programs."""
    reserve = _SERVICES_BYTES + size // _RESERVE_DIVISOR
    return max(size - reserve, min(size, _MIN_GATEWAY_BYTES))


def _divide(total: int, workers: int, source: MemorySource) -> MemoryLimit:
    """Give each process an equal part of `total` bytes, but enough for a worker to serve."""
    part = total // (workers + 1)  # the control process needs its part for the configuration
    if workers == 1:
        part += _SHARED_BYTES
    return MemoryLimit(total, min(total, max(part, _MIN_WORKER_BYTES)), source)
