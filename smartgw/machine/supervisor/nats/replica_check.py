"""Finds replicas that lost records while the machine was off, which NATS still calls current."""

from collections.abc import Mapping, Sequence
from typing import Final

CONFIRM_SECONDS: Final = 20.0
"""How long a difference must last, because the servers are not asked at the same moment."""


class ReplicaCheck:
    """Compares each local replica with the others after a start, until it has matched them once.

    Attributes:
        damaged: The streams whose local replica keeps having fewer keys than every other.
    """

    def __init__(self) -> None:
        self.damaged: list[str] = []
        self._suspects: set[str] | None = None
        self._first_seen_at = 0.0

    @property
    def has_passed(self) -> bool:
        return self._suspects == set()

    def observe(
        self, own: Mapping[str, int], others: Sequence[Mapping[str, int]], now: float
    ) -> None:
        """Record how many keys this server and the other servers have, by stream."""
        if self._suspects is None:
            self._suspects = set(own)
            self._first_seen_at = now
        self._suspects &= {
            stream
            for stream, keys in own.items()
            if keys < min((other[stream] for other in others if stream in other), default=0)
        }
        if now >= self._first_seen_at + CONFIRM_SECONDS:
            self.damaged = sorted(self._suspects)
