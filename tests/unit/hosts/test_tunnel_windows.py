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
