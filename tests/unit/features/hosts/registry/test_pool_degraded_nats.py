"""While NATS is degraded, challenges replace missing heartbeats."""

import pytest

from smartgw.features.hosts.registry.anomalies import ClockSkewTracker
from smartgw.features.hosts.registry.records import Action, Verify
from tests.support.hosts.bus_messages import SimulatedHost
from tests.support.hosts.pool import (
    BAD,
    HEALTHY,
    HEARTBEAT,
    LEAVE,
    OK,
    UNHEALTHY,
    PoolDriver,
    enrollment,
    only_verify_action,
)


def advance(play: PoolDriver, now: float) -> list[Action]:
    return play.tick(now) + play.pool.nats_answered(now, now)


@pytest.fixture
def host() -> SimulatedHost:
    return SimulatedHost()


@pytest.fixture
def play(host: SimulatedHost) -> PoolDriver:
    """A pool at second 15, whose host has outlived its lease by passing a challenge."""
    play = PoolDriver(enrollment())
    play.add_healthy_host(host)
    play.pool.nats_degraded(True, 5.0)
    play.pool.verdict(only_verify_action(advance(play, 15.0)).ticket, OK, 15.0)
    assert play.record_for(host).state is HEALTHY
    assert play.pool.silent_hosts() == ["h1"]
    return play


def test_the_host_is_challenged_once_per_heartbeat(play: PoolDriver, host: SimulatedHost) -> None:
    challenged = []
    for now in range(16, 36):
        for action in advance(play, now):
            if isinstance(action, Verify):
                challenged.append(now)
                play.pool.verdict(action.ticket, OK, now)
    assert challenged == [20, 25, 30, 35]
    assert play.record_for(host).state is HEALTHY


def test_a_failed_challenge_removes_the_host_until_it_passes_one(
    play: PoolDriver, host: SimulatedHost
) -> None:
    play.pool.verdict(only_verify_action(advance(play, 20.0)).ticket, BAD, 20.0)
    assert play.record_for(host).state is UNHEALTHY
    assert play.pool.silent_hosts() == []
    play.pool.verdict(only_verify_action(advance(play, 21.0)).ticket, OK, 21.0)
    assert play.record_for(host).state is HEALTHY


def test_the_lease_ends_after_nats_recovers(play: PoolDriver, host: SimulatedHost) -> None:
    play.pool.nats_degraded(False, 16.0)
    advance(play, 20.0)
    assert play.record_for(host).reason == "lease_expired"
    assert play.pool.silent_hosts() == []


def test_a_heartbeat_restores_the_lease(play: PoolDriver, host: SimulatedHost) -> None:
    play.publish(host, HEARTBEAT, 16.0)
    assert play.pool.silent_hosts() == []
    assert advance(play, 30.0) == []


@pytest.mark.parametrize("reason", ["left", "not_enrolled"])
def test_a_leave_or_a_revocation_is_final(
    play: PoolDriver, host: SimulatedHost, reason: str
) -> None:
    pending = only_verify_action(advance(play, 20.0))
    if reason == "left":
        play.publish(host, LEAVE, 20.0)
    else:
        play.enroll(now=20.0)
    play.pool.verdict(pending.ticket, OK, 20.0)
    assert not any(advance(play, now) for now in range(21, 120))
    assert (play.record_for(host).state, play.record_for(host).reason) == (UNHEALTHY, reason)


def test_queued_heartbeats_are_not_a_wrong_clock(host: SimulatedHost) -> None:
    clocks = ClockSkewTracker()
    for number, age in enumerate(range(120, 30, -5)):
        now = 100.0 + number / 2
        assert not clocks.record(host.message(), "old", now, age=age)
        assert clocks.status_records([], now) == []


def test_a_slow_clock_is_reported_until_it_is_set(host: SimulatedHost) -> None:
    clocks = ClockSkewTracker()
    assert not clocks.record(host.message(), "old", 100.0, age=45.0)
    assert clocks.record(host.message(), "old", 105.0, age=45.1)
    assert [record.reason for record in clocks.status_records([], 105.0)] == ["stale"]
    clocks.forget(host.host_id)
    assert clocks.status_records([], 106.0) == []
