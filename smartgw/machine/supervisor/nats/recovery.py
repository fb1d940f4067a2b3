"""Decides when to restart a NATS server, because JetStream never recovers from a failed write."""

from typing import Final

from smartgw.features.gateways.local.nats_health import MIN_FREE_BYTES
from smartgw_hosts.backoff import Backoff

CONFIRM_SECONDS: Final = 3.0
"""How long a failure must last. JetStream also stops when its machine begins to leave."""
_FIRST_PAUSE_SECONDS: Final = 15.0
_MAX_PAUSE_SECONDS: Final = 300.0


class RestartPolicy:
    """Waits for disk space, and backs off when restarts do not help."""

    def __init__(self) -> None:
        self._failed_at: float | None = None
        self._retry_at = float("-inf")
        self._backoff = Backoff(_FIRST_PAUSE_SECONDS, _MAX_PAUSE_SECONDS)

    def should_restart(self, *, failed: bool, free_bytes: int, now: float) -> bool:
        """Record an observation of the server, and return whether to restart it now."""
        if not failed:
            self._failed_at = None
            return False
        if self._failed_at is None:
            self._failed_at = now
        if free_bytes < MIN_FREE_BYTES or now < max(
            self._failed_at + CONFIRM_SECONDS, self._retry_at
        ):
            return False
        if now > self._retry_at + _MAX_PAUSE_SECONDS:
            self._backoff.reset()
        self._retry_at = now + self._backoff.next_delay()
        return True
