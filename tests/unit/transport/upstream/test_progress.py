"""Tests when a connection counts as stuck. The clock and the kernel's reports are simulated."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from smartgw.transport.sockets import TcpState
from smartgw.transport.upstream.progress import ProgressWatch

StateAt = Callable[[float], TcpState]


def stuck_at(state_at: StateAt, *, others_work: bool = True) -> float | None:
    """Return when the connection of a request that was sent at time 0 counts as stuck."""
    watch = ProgressWatch(Mock(), probe_after=2.0, silence=2.0)
    now = 2.0
    while now < 60:
        watch.record(state_at(now), now)
        if watch.is_stuck(last_response=now if others_work else 0.0):
            return now
        now = watch.next_sample
    return None


@pytest.mark.parametrize("onset", [0.0, 7.3])
@pytest.mark.parametrize(
    "fault",
    [
        lambda _: TcpState(timeouts=1),
        lambda _: TcpState(has_gap=True),
        lambda seconds: TcpState(seconds_since_ack=seconds),
    ],
)
def test_a_stall_is_detected_within_five_seconds(fault: StateAt, onset: float) -> None:
    def state_at(now: float) -> TcpState:
        return TcpState() if now < onset else fault(now - onset)

    assert stuck_at(state_at) == pytest.approx(onset + 4, abs=1)
    assert stuck_at(state_at, others_work=False) is None


@pytest.mark.parametrize(
    "state_at",
    [
        lambda now: TcpState(seconds_since_ack=now % 3),
        lambda now: TcpState(timeouts=2, bytes_acked=int(now / 3)),
        lambda now: TcpState(has_gap=True, bytes_received=int(now / 3)),
        lambda now: TcpState(seconds_since_ack=now, has_unsent=True),
    ],
)
def test_a_lossy_link_or_a_slow_reader_is_not_stuck(state_at: StateAt) -> None:
    assert stuck_at(state_at) is None
