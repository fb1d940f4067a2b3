"""Two processes with the same host ID: which one gets the requests, and how they are reported."""

from dataclasses import replace

import pytest

from smartgw.features.hosts.registry.anomalies import (
    DUPLICATE_TTL,
    MAX_DUPLICATES,
    MIN_OVERLAP_SECONDS,
    Duplicates,
)
from smartgw.features.hosts.registry.precedence import RESTART_SECONDS
from smartgw_hosts.protocol.messages import MessageKind, RejectionReason
from tests.support.hosts.bus_messages import SimulatedHost
from tests.support.hosts.pool import ANNOUNCE, HEARTBEAT, LEAVE, PoolDriver, enrollment

DUPLICATE = RejectionReason.DUPLICATE_HOST


@pytest.fixture
def original() -> SimulatedHost:
    return SimulatedHost(boot=100, machine="a", machine_since=100)


@pytest.fixture
def copy() -> SimulatedHost:
    return SimulatedHost(address="http://10.0.0.2:8001", boot=200, machine="b", machine_since=200)


@pytest.fixture
def play(original: SimulatedHost) -> PoolDriver:
    driver = PoolDriver(enrollment())
    driver.add_healthy_host(original)
    return driver


def test_a_copy_changes_nothing(play: PoolDriver, copy: SimulatedHost) -> None:
    for kind in MessageKind:
        play.assert_rejected(copy.signed(kind), DUPLICATE)
    # The original answers challenges, although NATS loses its heartbeats.
    play.pool.nats_degraded(True, 1.0)
    play.assert_rejected(copy.signed(HEARTBEAT, 60.0), DUPLICATE, 60.0)


def test_a_copy_serves_only_while_the_original_is_stopped(
    play: PoolDriver, original: SimulatedHost, copy: SimulatedHost
) -> None:
    captured = original.signed(HEARTBEAT)
    play.publish(original, LEAVE)
    play.assert_rejected(copy.signed(HEARTBEAT), DUPLICATE)
    play.publish(copy, HEARTBEAT, RESTART_SECONDS)
    assert play.record_for(copy).address == copy.address
    play.assert_rejected(captured, RejectionReason.REPLAYED, 4.0)
    play.publish(replace(original, boot=300, machine="rebooted"), ANNOUNCE, 5.0)
    assert play.record_for(original).address == original.address
    play.assert_rejected(copy.signed(HEARTBEAT, 6.0), DUPLICATE, 6.0)


def test_a_move_after_a_stop_is_immediate(
    play: PoolDriver, original: SimulatedHost, copy: SimulatedHost
) -> None:
    play.publish(original, LEAVE)
    assert play.add_healthy_host(copy).address == copy.address


def test_a_move_after_a_crash_waits_for_the_lease(play: PoolDriver, copy: SimulatedHost) -> None:
    play.assert_rejected(copy.signed(HEARTBEAT, 14.0), DUPLICATE, 14.0)
    play.pool.nats_answered(16.0, 16.0)
    assert play.add_healthy_host(copy, 17.0).address == copy.address


def test_a_replacement_at_the_same_address_needs_no_expired_lease(
    play: PoolDriver, original: SimulatedHost, copy: SimulatedHost
) -> None:
    copy.address = original.address
    play.assert_rejected(copy.signed(HEARTBEAT, 5.0), DUPLICATE, 5.0)
    play.publish(copy, HEARTBEAT, 10.0)
    assert play.record_for(copy).boot == copy.boot


def test_an_older_process_returns_when_the_newer_one_has_left(
    play: PoolDriver, original: SimulatedHost
) -> None:
    newer = replace(original, boot=101)
    captured = original.signed(HEARTBEAT)
    play.publish(newer, ANNOUNCE, 1.0)
    play.publish(newer, LEAVE, 2.0)
    play.assert_rejected(captured, RejectionReason.SUPERSEDED_BOOT, 6.0)
    play.publish(original, HEARTBEAT, 6.0)
    assert play.record_for(original).boot == original.boot


def test_a_lasting_overlap_is_reported() -> None:
    duplicates = Duplicates()
    duplicates.record("h1", 0.0, serving="a", waiting="b")
    assert list(duplicates.confirmed(1.0)) == []
    duplicates.record("h1", MIN_OVERLAP_SECONDS, serving="a", waiting="b")
    assert [entry.host_id for entry in duplicates.confirmed(MIN_OVERLAP_SECONDS)] == ["h1"]
    assert list(duplicates.confirmed(MIN_OVERLAP_SECONDS + DUPLICATE_TTL)) == []


def test_duplicate_table_is_bounded() -> None:
    duplicates = Duplicates()
    for number in range(MAX_DUPLICATES + 1):
        duplicates.record(f"h{number}", 0.0, serving="a", waiting="b")
    assert len(duplicates._hosts) == MAX_DUPLICATES
    assert "h0" not in duplicates._hosts
