"""Tells why a process keeps refusing connections, and so whether a new process would do better."""

import math
from enum import StrEnum
from typing import Final, NamedTuple

from smartgw.transport.downstream.memory_levels import REFUSE_CONNECTIONS

_CONNECTIONS_SHARE: Final = 0.25
"""Open connections explain a full process if their estimated size is this much of its limit."""
_NEGLIGIBLE_ENTRIES: Final = 100
"""So few hosts, apps and tunnels cannot be the reason why a process is full."""
_STARTUP_SECONDS: Final = 600.0
"""How long after its start a process may still be getting back its predecessor's hosts."""


def explains_fullness(held: int, limit: int) -> bool:
    """Return whether connections that hold `held` bytes are a main reason for a full process."""
    return held >= limit * _CONNECTIONS_SHARE


class FullCause(StrEnum):
    """What has filled a process."""

    CONNECTIONS = "connections"
    """Many small clients, which are being served. Their memory returns when they leave."""
    CONFIGURATION = "configuration"
    """The process never had room with its routing table and tunnels, so neither would a new one."""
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
            and the tunnels that a new process would get.
    """

    def __init__(self, now: float) -> None:
        self.has_had_room = False
        self._is_state_loaded = False
        self._startup_ends = now + _STARTUP_SECONDS
        self._table_entries = 0
        self._tunnels = 0
        self._entries = 0
        self._used = 0
        self._limit = 0
        self._refusing_since = math.inf
        self._explained_at = -math.inf

    def record_table(self, entries: int, now: float, *, is_state_loaded: bool) -> None:
        """Record the number of hosts and apps in the routing table."""
        self._table_entries = entries
        self._record_growth(now)
        self._is_state_loaded |= is_state_loaded

    def record_tunnels(self, count: int, now: float) -> None:
        """Record the number of open tunnels."""
        self._tunnels = count
        self._record_growth(now)

    def _record_growth(self, now: float) -> None:
        """Forget the room that a starting process had only because hosts had not returned yet.

        Waiting for them would be simpler, but an attacker could fill the process in the meantime.
        Later growth is ignored, so that it cannot hide a leak. It causes one replacement at most.
        """
        entries = self._table_entries + self._tunnels
        if now < self._startup_ends and entries > self._entries + _NEGLIGIBLE_ENTRIES:
            self._entries = entries
            self.has_had_room = False

    def record_usage(self, used: int, limit: int, now: float, *, is_refusing: bool) -> None:
        """Record a measurement, and whether new connections are being refused."""
        self.record_room(used, limit)
        self._refusing_since = min(self._refusing_since, now) if is_refusing else math.inf

    def record_room(self, used: int, limit: int) -> None:
        """Record a measurement that has not led to any action."""
        if limit < self._limit:
            self.has_had_room = False
        self._used = used
        self._limit = limit
        has_room = not REFUSE_CONNECTIONS.is_reached(used, limit, is_active=True)
        if has_room and self._is_state_loaded:
            self.has_had_room = True

    def fullness(self, held: int, now: float) -> Fullness:
        """Describe a refusing process whose connections hold `held` bytes. Call it every second."""
        since = self._refusing_since
        if explains_fullness(held, self._limit):
            cause = FullCause.CONNECTIONS
            self._explained_at = now
        else:
            cause = FullCause.UNKNOWN if self.has_had_room else FullCause.CONFIGURATION
            # Memory takes a moment to return after a crowd has left.
            since = max(since, self._explained_at)
        return Fullness(cause, max(0.0, now - since), self._used, self._limit)
