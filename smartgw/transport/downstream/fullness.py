"""Tells why a process keeps refusing connections, and so whether a new process would do better."""

import math
from enum import StrEnum
from typing import Final, NamedTuple

from smartgw.transport.downstream.memory_levels import REFUSE_CONNECTIONS

_CONNECTIONS_SHARE: Final = 0.25
"""Open connections explain a full process if their estimated size is this much of its limit."""
_NEGLIGIBLE_ENTRIES: Final = 100
"""So few hosts and apps cannot be the reason why a process is full."""


class FullCause(StrEnum):
    """What has filled a process."""

    CONNECTIONS = "connections"
    """Many small clients, which are being served. Their memory returns when they leave."""
    CONFIGURATION = "configuration"
    """The process never had room with its routing table loaded, so neither would a new one."""
    UNKNOWN = "unknown"
    """Memory that closing connections does not free, and that a new process would not have."""


class Fullness(NamedTuple):
    """A process that refuses all new connections.

    Attributes:
        seconds: For how long it has done so for this cause.
        used: The bytes in use, out of `limit`.
    """

    cause: FullCause
    seconds: float
    used: int
    limit: int


class FullnessWatch:
    """Follows the measurements of one process. Sizes are in bytes, and times are monotonic.

    Attributes:
        has_had_room: Whether usage has been low enough to end any refusal, with the routing table
            that a new process would load.
    """

    def __init__(self) -> None:
        self.has_had_room = False
        self._is_state_loaded = False
        self._entries = 0
        self._used = 0
        self._limit = 0
        self._refusing_since = math.inf
        self._explained_at = -math.inf

    def record_startup(self, entries: int, *, is_state_loaded: bool) -> None:
        """Record the number of hosts and apps, until the routing table is complete.

        Waiting for that would be simpler, but a stranger could fill the process in the meantime.
        """
        self._is_state_loaded = is_state_loaded
        if entries > self._entries + _NEGLIGIBLE_ENTRIES:
            self._entries = entries
            self.has_had_room = False

    def record_usage(self, used: int, limit: int, now: float, *, is_refusing: bool) -> None:
        """Record a measurement, and whether new connections are being refused."""
        if limit < self._limit:
            self.has_had_room = False
        self._used = used
        self._limit = limit
        has_room = not REFUSE_CONNECTIONS.is_reached(used, limit, is_active=True)
        if has_room and self._is_state_loaded:
            self.has_had_room = True
        self._refusing_since = min(self._refusing_since, now) if is_refusing else math.inf

    def fullness(self, held: int, now: float) -> Fullness:
        """Describe a refusing process whose connections hold `held` bytes. Call it every second."""
        since = self._refusing_since
        if held >= self._limit * _CONNECTIONS_SHARE:
            cause = FullCause.CONNECTIONS
            self._explained_at = now
        else:
            cause = FullCause.UNKNOWN if self.has_had_room else FullCause.CONFIGURATION
            # Memory takes a moment to return after a crowd has left.
            since = max(since, self._explained_at)
        return Fullness(cause, max(0.0, now - since), self._used, self._limit)
