"""Tests restoring the pool's hosts after a restart."""

from dataclasses import replace

import pytest

from smartgw.features.hosts.registry.records import HostState, KnownHost, PingNats, Remove
from smartgw_hosts.protocol.messages import MessageKind, RejectionReason
from tests.support.hosts.bus_messages import WALL_CLOCK_START, SimulatedHost
from tests.support.hosts.pool import BAD, OK, PoolDriver, enrollment, only_verify_action

HEALTHY, UNHEALTHY, PROVISIONAL = HostState.HEALTHY, HostState.UNHEALTHY, HostState.PROVISIONAL


def known(host: SimulatedHost) -> KnownHost:
    return KnownHost(host.host_id, host.boot, host.describe())


def restored(play: PoolDriver, host: SimulatedHost, now: float = 0.0) -> int:
    """Restore one host and return the ticket of its challenge."""
    return only_verify_action(play.pool.restore([known(host)], now, WALL_CLOCK_START + now)).ticket


def test_a_restored_host_serves_after_a_challenge() -> None:
    """A previously healthy host serves only after passing a new challenge."""
    play, host = PoolDriver(enrollment()), SimulatedHost()
    ticket = restored(play, host)
    record = play.record_for(host)
    assert (record.state, record.reason, record.apps) == (PROVISIONAL, "restored", ("shop",))
    play.pool.verdict(ticket, OK, 0.1)
    assert play.record_for(host).state is HEALTHY


@pytest.mark.parametrize(
    "entries",
    [
        (),
        (enrollment(signer="thief"),),
        (enrollment(cluster="c2"),),
        (enrollment(expires=WALL_CLOCK_START - 1),),
    ],
    ids=["none", "another key", "another cluster", "expired"],
)
def test_restore_uses_current_enrollments(entries: tuple[object, ...]) -> None:
    """A host is not restored if its enrollment is removed, expired or rekeyed."""
    play = PoolDriver(*entries)  # type: ignore[arg-type]
    assert play.pool.restore([known(SimulatedHost())], 0.0, WALL_CLOCK_START) == []
    assert play.pool.records() == []


def test_restore_uses_current_app_grants() -> None:
    """A restored host serves only the apps it is currently allowed to."""
    play = PoolDriver(enrollment(apps=("blog",)))
    host = SimulatedHost(apps=("shop", "blog"))
    restored(play, host)
    assert play.record_for(host).apps == ("blog",)
    assert play.record_for(host).refused_apps == (("shop", RejectionReason.APP_REFUSED),)


def test_lease_starts_when_nats_returns() -> None:
    """A restored host gets a full lease once NATS is available."""
    play, host = PoolDriver(enrollment()), SimulatedHost()
    play.pool.verdict(restored(play, host), OK, 0.1)
    for now in range(1, 520):
        pinged = PingNats() in play.tick(float(now))
        if pinged and now >= 500:
            play.pool.nats_answered(float(now), now + 0.1)
        assert now > 515 or play.record_for(host).state is HEALTHY
    assert play.record_for(host).reason == "lease_expired"


def test_a_restored_host_that_does_not_answer_is_tried_again() -> None:
    """During a NATS outage, a restored host that is down is challenged repeatedly."""
    play, host = PoolDriver(enrollment()), SimulatedHost()
    play.pool.verdict(restored(play, host), BAD, 0.1)
    assert play.record_for(host).state is UNHEALTHY
    play.pool.verdict(only_verify_action(play.tick(2.0)).ticket, BAD, 2.1)
    play.pool.verdict(only_verify_action(play.tick(4.2)).ticket, OK, 4.3)
    assert play.record_for(host).state is HEALTHY


def test_silent_restored_host_is_forgotten() -> None:
    """An unverified restored host is removed if it sends no messages."""
    play, host = PoolDriver(enrollment()), SimulatedHost()
    restored(play, host)
    play.tick(100.0)
    assert play.record_for(host).state is PROVISIONAL
    play.pool.nats_answered(100.0, 100.1)
    play.tick(110.0)
    assert play.record_for(host).state is PROVISIONAL
    assert Remove("h1") in play.tick(131.0)


def test_live_messages_override_stored_hosts() -> None:
    """Live messages override stored hosts."""
    play, host = PoolDriver(enrollment()), SimulatedHost()
    play.add_healthy_host(host)
    assert (
        play.pool.restore(
            [known(replace(host, address="http://10.0.0.9:1"))], 1.0, WALL_CLOCK_START
        )
        == []
    )
    assert play.record_for(host).address == host.address

    play = PoolDriver(enrollment())
    old, moved = SimulatedHost(boot=100), SimulatedHost(boot=101, address="http://10.0.0.9:1")
    ticket = restored(play, old)
    pinged = only_verify_action(play.publish(moved, MessageKind.HEARTBEAT, 1.0))
    assert pinged.address == moved.address
    play.pool.verdict(ticket, OK, 1.1)
    assert play.record_for(moved).state is PROVISIONAL, (
        "a verdict on the old boot counts for nothing"
    )
    play.pool.verdict(pinged.ticket, OK, 1.2)
    assert play.record_for(moved).state is HEALTHY
    play.assert_rejected(
        old.signed(MessageKind.HEARTBEAT, 2.0), RejectionReason.SUPERSEDED_BOOT, 2.0
    )


def test_the_same_boot_needs_no_second_challenge() -> None:
    """Restored hosts that are already verified are not rechallenged when NATS returns."""
    play, host = PoolDriver(enrollment()), SimulatedHost()
    play.pool.verdict(restored(play, host), OK, 0.1)
    play.pool.nats_answered(1.0, 1.1)
    assert play.publish(host, MessageKind.ANNOUNCE, 2.0) == []
