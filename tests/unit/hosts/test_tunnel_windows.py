"""Tenants share the memory by which the flow control windows of tunnels grow."""

from smartgw_hosts.tunnel.windows import (
    GROWTH_BUDGET_BYTES,
    MAX_WINDOW_BYTES,
    GrowingWindow,
    WindowBudget,
)


def fully_grown(windows: WindowBudget, holder: str) -> GrowingWindow:
    window = GrowingWindow(windows, holder)
    while window.record_received(window.size, paused=False):
        pass
    return window


def test_one_tenants_streams_leave_room_for_another_window_to_grow() -> None:
    windows = WindowBudget()
    streams = [fully_grown(windows, "noisy") for _ in range(250)]
    streams.append(fully_grown(windows, "quiet"))
    assert streams[-1].size == MAX_WINDOW_BYTES
    for window in streams:
        window.close()
    assert (windows.remaining, windows.grown) == (GROWTH_BUDGET_BYTES, {})


def test_a_trickle_does_not_grow_a_window() -> None:
    """Long-lived streams with little traffic leave the growth to transfers that need it."""
    windows = WindowBudget()
    window = GrowingWindow(windows)
    assert not any(
        window.record_received(1_000, paused=False, now=float(now)) for now in range(1_000)
    )
    assert windows.remaining == GROWTH_BUDGET_BYTES
    assert window.record_received(window.size, paused=False, now=1_000.0)
