"""Tests the measurement of a tunnel's retransmissions, and the PING that reports it."""

import pytest

from smartgw_hosts.tunnel.link import Sending, SendMeter, read_report


@pytest.mark.parametrize("share", [None, 0.0, 0.0051, 1.0])
def test_a_report_fits_in_a_ping(share: float | None) -> None:
    assert read_report(Sending("cubic", share).encode()) == Sending("cubic", share)


@pytest.mark.parametrize("payload", [bytes(8), b"L\0\0\x1b[2J\0", b"L\x27\x11cubic", b"X\0\0cubic"])
def test_other_pings_are_ignored(payload: bytes) -> None:
    assert read_report(payload) is None


def test_only_changes_are_reported() -> None:
    meter = SendMeter()
    assert meter.update("cubic", 5, 0) == Sending("cubic", None)
    assert meter.update("cubic", 50, 1) is None
    assert meter.update("cubic", 200, 2) == Sending("cubic", 0.01)
    assert meter.update("cubic", 201, 2) is None
    assert meter.update("bbr", 201, 2) == Sending("bbr", 0.01)


def test_a_long_good_past_does_not_hide_losses_even_if_the_counter_wraps() -> None:
    meter = SendMeter()
    meter.update("bbr", 2**32 - 5_000, 0)
    assert meter.update("bbr", 5_000, 1_000) == Sending("bbr", 0.05)
