"""Tests how the pool handles a host that changes its address."""

from collections import Counter

import pytest

from smartgw.features.hosts.registry.records import Verify
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.messages import MessageKind
from tests.support.hosts.bus_messages import SimulatedHost
from tests.support.hosts.pool import (
    ANNOUNCE,
    BAD,
    HEALTHY,
    HEARTBEAT,
    LEAVE,
    OK,
    UNHEALTHY,
    PoolDriver,
    enrollment,
    only_updated_record,
    only_verify_action,
)


@pytest.fixture
def play() -> PoolDriver:
    return PoolDriver(enrollment())


@pytest.fixture
def h1() -> SimulatedHost:
    return SimulatedHost()


def moved(play: PoolDriver, h1: SimulatedHost, now: float = 5.0) -> tuple[str, Verify]:
    before, h1.address = h1.address, "http://10.0.0.2:8001"
    return before, only_verify_action(play.publish(h1, HEARTBEAT, now))


def test_new_address(play: PoolDriver, h1: SimulatedHost) -> None:
    """N04: The new URL is unverified until challenged, and the old URL keeps its own state."""
    play.add_healthy_host(h1)
    before, verification = moved(play, h1)
    record = play.record_for(h1)
    assert verification.address == h1.address
    assert (record.state, record.address, record.pending_address) == (HEALTHY, before, h1.address)
    record = only_updated_record(play.pool.verdict(verification.ticket, BAD, 5.0))
    assert (record.state, record.address) == (HEALTHY, before)
    assert record.pending_reason == "verification: bad_signature"
    retry = only_verify_action(play.tick(6.0))
    assert retry.address == h1.address
    record = only_updated_record(play.pool.verdict(retry.ticket, OK, 6.0))
    assert (record.state, record.address) == (HEALTHY, h1.address)
    assert (record.pending_address, record.pending_reason) == (None, "")


@pytest.mark.parametrize("kind", [ANNOUNCE, HEARTBEAT])
def test_old_address_is_not_challenged_during_a_move(
    play: PoolDriver, h1: SimulatedHost, kind: MessageKind
) -> None:
    """The old address serves until the new one is verified. Challenging it would fail,
    because the host no longer signs for it.
    """
    play.add_healthy_host(h1)
    before, h1.address = h1.address, "http://10.0.0.2:8001"
    verification = only_verify_action(play.publish(h1, kind, 5.0))
    assert verification.address == h1.address
    actions = play.pool.suspect("h1", 5.1)
    for second in range(6, 100):
        actions += play.tick(second) + play.publish(h1, ANNOUNCE, second)
        actions += play.pool.suspect("h1", second)
    assert actions == []
    assert (play.record_for(h1).state, play.record_for(h1).address) == (HEALTHY, before)
    assert (
        only_updated_record(play.pool.verdict(verification.ticket, OK, 100.0)).address == h1.address
    )


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("proof", [Proof.OK, Proof.REFUSED])
def test_host_moves_while_its_old_address_is_challenged(
    play: PoolDriver, h1: SimulatedHost, proof: Proof, late: bool
) -> None:
    """The verdict on the old address is ignored once a move is announced."""
    play.add_healthy_host(h1)
    old = only_verify_action(play.publish(h1, ANNOUNCE, 5.0))
    before, verification = moved(play, h1, 5.1)
    if not late:
        assert not play.pool.is_ticket_valid(old.ticket)
        assert play.pool.verdict(old.ticket, Verdict(proof), 5.2) == []
        assert (play.record_for(h1).state, play.record_for(h1).address) == (HEALTHY, before)
    record = only_updated_record(play.pool.verdict(verification.ticket, OK, 5.3))
    assert (record.state, record.address, record.pending_address) == (HEALTHY, h1.address, None)
    if late:
        assert play.pool.verdict(old.ticket, Verdict(proof), 5.4) == []
    assert (play.record_for(h1).state, play.record_for(h1).verified_at) == (HEALTHY, 5.3)


def test_new_boot_at_a_new_address(play: PoolDriver, h1: SimulatedHost) -> None:
    """The old address keeps serving when the host restarts elsewhere."""
    play.add_healthy_host(h1)
    h1.boot = 101
    h1.sequence = 0
    before, verification = moved(play, h1)
    assert verification.address == h1.address
    assert (play.record_for(h1).state, play.record_for(h1).address) == (HEALTHY, before)
    assert (
        only_updated_record(play.pool.verdict(verification.ticket, OK, 5.1)).address == h1.address
    )


def test_old_address_is_rechecked_when_the_move_fails(play: PoolDriver, h1: SimulatedHost) -> None:
    """The old address serves as long as it passes its 60 s checks."""
    play.add_healthy_host(h1)
    before, verification = moved(play, h1)
    play.pool.verdict(verification.ticket, BAD, 5.0)
    check_times = []
    for second in range(6, 200):
        if second % 5 == 0:
            play.publish(h1, ANNOUNCE, second)
        for action in play.tick(second):
            assert isinstance(action, Verify)
            good = action.address == before
            check_times += [second] * good
            play.pool.verdict(action.ticket, OK if good else BAD, second)
        assert (play.record_for(h1).state, play.record_for(h1).pending_address) == (
            HEALTHY,
            h1.address,
        )
    assert all(40 <= b - a <= 61 for a, b in zip([0, *check_times], check_times, strict=False))
    assert len(check_times) in (3, 4)


def test_old_address_fails_while_the_new_one_is_challenged(
    play: PoolDriver, h1: SimulatedHost
) -> None:
    """N04: A failure at the old address neither cancels nor restarts a host's move."""
    play.add_healthy_host(h1)
    before, verification = moved(play, h1)
    play.pool.verdict(verification.ticket, BAD, 5.0)
    check_time = 0.0
    waiting: dict[str, Verify] = {}
    while before not in waiting:
        check_time += 1.0
        for action in play.tick(5.0 + check_time) + play.publish(h1, HEARTBEAT, 5.0 + check_time):
            if isinstance(action, Verify):
                waiting[action.address] = action
    record = only_updated_record(play.pool.verdict(waiting[before].ticket, BAD, 5.0 + check_time))
    assert (record.state, record.reason) == (UNHEALTHY, "verification: bad_signature")
    assert (record.address, record.pending_address, record.verified_at) == (h1.address, None, None)
    assert play.pool.is_ticket_valid(waiting[h1.address].ticket)
    record = only_updated_record(
        play.pool.verdict(waiting[h1.address].ticket, OK, 5.0 + check_time)
    )
    assert (record.state, record.address) == (HEALTHY, h1.address)


def test_challenge_spacing_is_per_address(play: PoolDriver, h1: SimulatedHost) -> None:
    """A new address is challenged at once, unless the host keeps moving."""
    play.add_healthy_host(h1, 4.9)
    verification = Counter[str]()
    for tenth in range(50, 150):
        h1.address = f"http://10.0.0.{tenth % 3 + 2}:80"
        for action in play.publish(h1, ANNOUNCE, tenth / 10) + play.tick(tenth / 10):
            if isinstance(action, Verify):
                verification[action.address] += 1
    assert 9 <= min(verification.values()) <= max(verification.values()) <= 10
    for tenth in range(200, 300):
        h1.address = f"http://10.0.1.{tenth - 100}:80"
        for action in play.publish(h1, ANNOUNCE, tenth / 10) + play.tick(tenth / 10):
            verification["new"] += isinstance(action, Verify)
    assert 36 <= verification["new"] <= 44


def test_move_is_reverted(play: PoolDriver, h1: SimulatedHost) -> None:
    """N04: An address that is no longer announced is forgotten."""
    play.add_healthy_host(h1)
    before, verification = moved(play, h1)
    h1.address = before
    record = only_updated_record(play.publish(h1, HEARTBEAT, 6.0))
    assert (record.state, record.address, record.pending_address) == (HEALTHY, before, None)
    assert play.pool.verdict(verification.ticket, OK, 6.0) == []
    assert play.record_for(h1).address == before


def test_new_address_of_unhealthy_host(play: PoolDriver, h1: SimulatedHost) -> None:
    """A host is verified after an address change and after being unhealthy."""
    play.add_healthy_host(h1)
    play.publish(h1, LEAVE, 1.0)
    _, verification = moved(play, h1)
    assert verification.address == h1.address
    assert (
        only_updated_record(play.pool.verdict(verification.ticket, OK, 5.0)).address == h1.address
    )
