"""Detects a single connection that is stuck, although its host or peer accepts new ones.

Only TCP's own state counts. The other machine's kernel acknowledges data and keepalive probes even
while its app is slow or gets no CPU time, so neither looks like a stuck connection.
"""

from enum import Enum, auto
from typing import Final

from smartgw.transport.sockets import TcpState, probe_connection, stop_probing, tcp_state
from smartgw_hosts.http.writer import BufferedWriter

_MISSED_PROBE_SECONDS: Final = 1.5
"""Keepalive probes are a second apart, so this long without an acknowledgment means a loss."""
_RECHECK_SECONDS: Final = 0.52
"""Linux answers at most one keepalive probe in 0.5 s (`tcp_invalid_ratelimit`)."""
_EXTRA_PROBE_SECONDS: Final = 0.4
"""Allows one more probe, because probes begin only once a response is overdue."""


class Stall(Enum):
    """What a connection is waiting for."""

    SENDING = auto()
    """The acknowledgment of data that it has sent."""
    RECEIVING = auto()
    """A missing segment, after later ones have arrived."""
    PROBING = auto()
    """The answer to a keepalive probe."""


def _stall_of(state: TcpState) -> tuple[Stall | None, int]:
    """Return what a connection is waiting for, and the byte count that progress would change."""
    if state.timeouts:
        return Stall.SENDING, state.bytes_acked
    if state.has_gap:
        return Stall.RECEIVING, state.bytes_received
    # No keepalive probes are sent while data waits for a slow reader.
    if state.seconds_since_ack >= _MISSED_PROBE_SECONDS and not state.has_unsent:
        return Stall.PROBING, state.bytes_received
    return None, 0


class ProgressWatch:
    """Follows one connection while a response is overdue. Times are monotonic seconds.

    Attributes:
        stall: what the connection was waiting for at the last sample, or None.
        stalled_since: the estimated start of that stall.
        next_sample: when to call `sample` again.
    """

    def __init__(self, transport: BufferedWriter, probe_after: float, silence: float) -> None:
        """The connection is stuck after `probe_after` plus `silence` seconds without progress."""
        self.stall: Stall | None = None
        self.stalled_since = 0.0
        self.next_sample = 0.0
        self._transport = transport
        self._probe_after = probe_after
        self._timeout = probe_after + silence
        self._position = 0
        self._noticed_at = 0.0
        self._sampled_at = 0.0

    def sample(self, now: float) -> None:
        """Read the connection's state from the kernel, and keep the probes going."""
        is_first = not self._sampled_at
        self.record(tcp_state(self._transport), now)
        if is_first or self.stall is Stall.PROBING:
            probe_connection(self._transport)

    def record(self, state: TcpState, now: float) -> None:
        """Compare the connection's state with the previous sample."""
        stall, position = _stall_of(state)
        if stall is not self.stall or position != self._position:
            self.stall = stall
            self._position = position
            self._noticed_at = now
            began = min(self._sampled_at, now - state.seconds_since_ack)
            # A late sample means that this process has stalled, and has sent no probes.
            self.stalled_since = max(began, now - self._probe_after)
        self._sampled_at = now
        self.next_sample = now + (self._probe_after / 2 if stall is None else _RECHECK_SECONDS)

    def is_stuck(self, last_response: float) -> bool:
        """Return whether the stall has lasted too long, while other connections have worked.

        If none has worked, the liveness check decides instead.

        Args:
            last_response: when the same host or gateway last responded on any connection.
        """
        extra = _EXTRA_PROBE_SECONDS if self.stall is Stall.PROBING else 0.0
        timed_out = self._sampled_at - self.stalled_since >= self._timeout + extra
        return self.stall is not None and timed_out and last_response >= self._noticed_at

    def stop(self) -> None:
        """Stop probing the connection."""
        stop_probing(self._transport)
