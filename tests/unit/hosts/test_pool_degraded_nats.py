"""While NATS is degraded, challenges replace missing heartbeats (contract 1.7)."""

import json

import pytest

from smartgw_hosts.registry import serialize
from smartgw_hosts.registry.anomalies import WrongClocks
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import Action, Verify
from tests.support.hosts.bus_messages import CLUSTER, Speaker
from tests.support.hosts.pool import (
    BAD,
    HEALTHY,
    HEARTBEAT,
    LEAVE,
    OK,
    UNHEALTHY,
    Playbook,
    enrollment,
    verify,
)


def advance(play: Playbook, now: float) -> list[Action]:
    return play.tick(now) + play.pool.bus_answered(now, now)


@pytest.fixture
def host() -> Speaker:
    return Speaker()


@pytest.fixture
def play(host: Speaker) -> Playbook:
    """A pool at second 15, whose host has outlived its lease by passing a challenge."""
    play = Playbook(enrollment())
    play.routed(host)
    play.pool.nats_degraded(True, 5.0)
    play.pool.verdict(verify(advance(play, 15.0)).ticket, OK, 15.0)
    assert play.at(host).state is HEALTHY
    assert play.pool.unheard() == ["h1"]
    return play


def test_the_host_is_challenged_once_per_heartbeat(play: Playbook, host: Speaker) -> None:
    challenged = []
    for now in range(16, 36):
        for action in advance(play, now):
            if isinstance(action, Verify):
                challenged.append(now)
                play.pool.verdict(action.ticket, OK, now)
    assert challenged == [20, 25, 30, 35]
    assert play.at(host).state is HEALTHY


def test_a_failed_challenge_removes_the_host_until_it_passes_one(
    play: Playbook, host: Speaker
) -> None:
    play.pool.verdict(verify(advance(play, 20.0)).ticket, BAD, 20.0)
    assert play.at(host).state is UNHEALTHY
    assert play.pool.unheard() == []
    play.pool.verdict(verify(advance(play, 21.0)).ticket, OK, 21.0)
    assert play.at(host).state is HEALTHY


def test_the_lease_ends_after_nats_recovers(play: Playbook, host: Speaker) -> None:
    play.pool.nats_degraded(False, 16.0)
    advance(play, 20.0)
    assert play.at(host).reason == "lease_expired"
    assert play.pool.unheard() == []


def test_a_heartbeat_restores_the_lease(play: Playbook, host: Speaker) -> None:
    play.say(host, HEARTBEAT, 16.0)
    assert play.pool.unheard() == []
    assert advance(play, 30.0) == []


@pytest.mark.parametrize("reason", ["left", "not_enrolled"])
def test_a_leave_or_a_revocation_is_final(play: Playbook, host: Speaker, reason: str) -> None:
    pending = verify(advance(play, 20.0))
    if reason == "left":
        play.say(host, LEAVE, 20.0)
    else:
        play.enroll(now=20.0)
    play.pool.verdict(pending.ticket, OK, 20.0)
    assert not any(advance(play, now) for now in range(21, 120))
    assert (play.at(host).state, play.at(host).reason) == (UNHEALTHY, reason)


def test_a_recording_keeps_the_degraded_state(play: Playbook, host: Speaker) -> None:
    dumped = json.loads(json.dumps(play.pool.dump(), default=serialize.plain))
    play.pool = Pool.load(CLUSTER, play.pool.settings, dumped)
    assert play.pool.unheard() == ["h1"]
    assert verify(advance(play, 20.0)).host_id == "h1"


def test_queued_heartbeats_are_not_a_wrong_clock(host: Speaker) -> None:
    clocks = WrongClocks()
    for number, age in enumerate(range(120, 30, -5)):
        now = 100.0 + number / 2
        assert not clocks.note(host.message(), "old", now, age=age)
        assert clocks.shown([], now) == []


def test_a_slow_clock_is_reported_until_it_is_set(host: Speaker) -> None:
    clocks = WrongClocks()
    assert not clocks.note(host.message(), "old", 100.0, age=45.0)
    assert clocks.note(host.message(), "old", 105.0, age=45.1)
    assert [record.reason for record in clocks.shown([], 105.0)] == ["stale"]
    clocks.forget(host.host_id)
    assert clocks.shown([], 106.0) == []
