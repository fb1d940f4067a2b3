"""Tenants share the memory by which the flow control windows of tunnels grow (contract 13.10)."""

from smartgw_hosts.tunnel.windows import GROWN, LAST_WINDOW, GrowingWindow, Windows


def fully_grown(windows: Windows, holder: str) -> GrowingWindow:
    window = GrowingWindow(windows, holder)
    while window.passed(window.size, paused=False):
        pass
    return window


def test_one_tenants_streams_leave_room_for_another_window_to_grow() -> None:
    windows = Windows()
    streams = [fully_grown(windows, "noisy") for _ in range(250)]
    streams.append(fully_grown(windows, "quiet"))
    assert streams[-1].size == LAST_WINDOW
    for window in streams:
        window.close()
    assert (windows.left, windows.grown) == (GROWN, {})


def test_a_trickle_does_not_grow_a_window() -> None:
    """Long-lived streams with little traffic leave the growth to transfers that need it."""
    windows = Windows()
    window = GrowingWindow(windows)
    assert not any(window.passed(1_000, paused=False, now=float(now)) for now in range(1_000))
    assert windows.left == GROWN
    assert window.passed(window.size, paused=False, now=1_000.0)
