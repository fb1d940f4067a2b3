"""Tests each rule of the host pool: its inputs and the resulting actions."""

from collections import Counter
from dataclasses import replace

import pytest

from smartgw.features.hosts.registry.clock import STEP_CONFIRMATIONS
from smartgw.features.hosts.registry.records import (
    TRANSITIONS,
    Action,
    HostEvent,
    Ignored,
    PingNats,
    PoolSettings,
    Remove,
    Verify,
)
from smartgw_hosts.protocol.messages import MessageKind, RejectionReason
from tests.support.hosts.bus_messages import (
    WALL_CLOCK_START,
    SimulatedHost,
    identity_of,
    signed,
    with_description,
)
from tests.support.hosts.pool import (
    ANNOUNCE,
    BAD,
    HEALTHY,
    HEARTBEAT,
    LEAVE,
    OK,
    PROVISIONAL,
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


# Message validation


@pytest.mark.parametrize("kind", [ANNOUNCE, HEARTBEAT])
def test_first_message_is_announcement(
    play: PoolDriver, h1: SimulatedHost, kind: MessageKind
) -> None:
    """A signed heartbeat of an unknown host counts as its announcement."""
    actions = play.publish(h1, kind)
    record = only_updated_record(actions)
    assert (record.state, record.reason, record.apps) == (PROVISIONAL, "unverified", ("shop",))
    verification = only_verify_action(actions)
    assert (verification.host_id, verification.address, verification.key) == (
        "h1",
        h1.address,
        h1.identity.public_key,
    )


def test_badly_signed(play: PoolDriver, h1: SimulatedHost) -> None:
    """A forged `leave` cannot remove a host, and a forged heartbeat cannot keep it alive."""
    play.add_healthy_host(h1)
    for kind in MessageKind:
        play.assert_rejected(
            signed(h1.message(kind), identity_of("h2")), RejectionReason.BAD_SIGNATURE
        )


def test_replay(play: PoolDriver, h1: SimulatedHost) -> None:
    """Replayed messages (sequence not above the last of that boot) are refused."""
    first, second = h1.signed(HEARTBEAT), h1.signed(HEARTBEAT)
    play.receive(second)
    play.assert_rejected(first, RejectionReason.REPLAYED)
    play.assert_rejected(second, RejectionReason.REPLAYED)
    play.publish(h1, LEAVE)
    play.assert_rejected(second, RejectionReason.REPLAYED)
    h1.sequence -= 1
    play.assert_rejected(h1.signed(HEARTBEAT), RejectionReason.REPLAYED)


def test_superseded_boot(play: PoolDriver, h1: SimulatedHost) -> None:
    """Messages from a superseded boot are rejected, including `leave`."""
    old = replace(h1, boot=99, sequence=500)
    play.add_healthy_host(h1)
    for kind in MessageKind:
        play.assert_rejected(old.signed(kind), RejectionReason.SUPERSEDED_BOOT)


def test_new_boot_resets_the_sequence(play: PoolDriver, h1: SimulatedHost) -> None:
    """The sequence increases within a boot and restarts with a higher boot ID."""
    h1.sequence = 900
    play.add_healthy_host(h1)
    h1.boot = 101
    h1.sequence = 0
    actions = play.publish(h1, HEARTBEAT, 5.0)
    assert only_verify_action(actions).address == h1.address
    assert play.record_for(h1).boot == 101


@pytest.mark.parametrize("late", [-600.0, -30.1, 30.1, 600.0])
def test_stale(play: PoolDriver, h1: SimulatedHost, late: float) -> None:
    """Messages more than 30 s off are counted and ignored, and the skew is reported."""
    play.assert_rejected(h1.signed(HEARTBEAT, now=late), RejectionReason.STALE)
    (ignored,) = play.receive(h1.signed(HEARTBEAT, now=late))
    assert isinstance(ignored, Ignored)
    assert f"{late:+.1f} s" in ignored.detail


@pytest.mark.parametrize("late", [-30.0, 0.0, 30.0])
def test_not_stale(play: PoolDriver, h1: SimulatedHost, late: float) -> None:
    """Within ±30 s a message is not stale."""
    assert only_verify_action(play.receive(h1.signed(HEARTBEAT, now=late)))


# trust


def test_not_enrolled_is_never_dialed(h1: SimulatedHost) -> None:
    """A key that is not enrolled stays provisional, is never dialed and never routed."""
    play = PoolDriver()
    for second in range(0, 120, 5):
        actions = play.publish(h1, ANNOUNCE, second) + play.tick(second)
        assert not [action for action in actions if isinstance(action, Verify)]
    record = play.record_for(h1)
    assert (record.state, record.reason, record.apps) == (PROVISIONAL, "not_enrolled", ())
    assert record.refused_apps == (("shop", "not_enrolled"),)
    assert play.pool.suspect("h1", 120.0) == []


def test_provisional_host_expires_after_30_s(h1: SimulatedHost) -> None:
    """A provisional host is never routed to."""
    play = PoolDriver()
    play.publish(h1, ANNOUNCE)
    assert play.tick(29.9) == []
    assert play.tick(30.0) == [Remove("h1")]
    assert play.pool.records() == []


def test_wrong_cluster_or_expired_enrollment(h1: SimulatedHost) -> None:
    """An enrollment is valid only for its cluster and until it expires."""
    for entry, reason in (
        (enrollment(cluster="c2"), "wrong_cluster"),
        (enrollment(expires=WALL_CLOCK_START), "expired_enrollment"),
    ):
        play = PoolDriver(entry)
        play.publish(h1, ANNOUNCE)
        assert (play.record_for(h1).state, play.record_for(h1).reason) == (PROVISIONAL, reason)


def test_unknown_key(play: PoolDriver) -> None:
    """The enrollment list gives each host's public key."""
    play.assert_rejected(
        SimulatedHost(signer="other").signed(ANNOUNCE), RejectionReason.UNKNOWN_KEY
    )


def test_leave_from_an_unknown_host(play: PoolDriver) -> None:
    """A leave from an unknown host changes nothing."""
    assert play.publish(SimulatedHost(), LEAVE) == []
    play.assert_rejected(SimulatedHost("h9").signed(LEAVE), RejectionReason.NOT_ENROLLED)


def test_unenrolled_host_leaves(h1: SimulatedHost) -> None:
    """A provisional host is removed when it leaves."""
    play = PoolDriver()
    play.publish(h1, ANNOUNCE)
    play.assert_rejected(
        signed(h1.message(LEAVE), identity_of("h2")), RejectionReason.BAD_SIGNATURE
    )
    assert play.publish(h1, LEAVE) == [Remove("h1")]


def test_unenrolled_host_is_bound_to_its_first_key(h1: SimulatedHost) -> None:
    """N03: A different key is rejected and counted, never silently adopted."""
    play = PoolDriver()
    play.publish(h1, ANNOUNCE)
    play.assert_rejected(
        SimulatedHost(signer="other", boot=999).signed(ANNOUNCE), RejectionReason.KEY_CHANGED
    )


def test_removed_enrollment(play: PoolDriver, h1: SimulatedHost) -> None:
    """A removed enrollment ends routing at once; a new one needs a fresh verification."""
    play.add_healthy_host(h1)
    verification = only_verify_action(play.publish(h1, ANNOUNCE, 5.0))
    record = only_updated_record(play.enroll(now=6.0))
    assert (record.state, record.reason, record.since) == (UNHEALTHY, "not_enrolled", 6.0)
    assert record.apps == ()
    assert not play.pool.is_ticket_valid(verification.ticket)
    assert play.pool.verdict(verification.ticket, OK, 6.0) == []
    play.assert_rejected(h1.signed(HEARTBEAT, 7.0), RejectionReason.NOT_ENROLLED, 7.0)
    reenrolled = play.enroll(enrollment(), now=8.0)
    assert only_updated_record(reenrolled).state is UNHEALTHY
    play.pool.verdict(only_verify_action(reenrolled).ticket, OK, 8.0)
    assert play.record_for(h1).state is HEALTHY


def test_enrollment_expires(h1: SimulatedHost) -> None:
    """An enrollment has an expiry."""
    play = PoolDriver(enrollment(expires=WALL_CLOCK_START + 60))
    play.add_healthy_host(h1)
    play.publish(h1, HEARTBEAT, 55.0)
    assert play.record_for(h1).state is HEALTHY
    record = only_updated_record(play.tick(60.0))
    assert (record.state, record.reason) == (UNHEALTHY, "expired_enrollment")
    play.assert_rejected(h1.signed(HEARTBEAT, 61.0), RejectionReason.EXPIRED_ENROLLMENT, 61.0)
    renewed = play.enroll(enrollment(), now=62.0)
    play.pool.verdict(only_verify_action(renewed).ticket, OK, 62.0)
    assert play.record_for(h1).state is HEALTHY


def test_enrolled_key_changes(play: PoolDriver, h1: SimulatedHost) -> None:
    """Changing the enrolled key immediately invalidates the old key."""
    play.add_healthy_host(h1)
    record = only_updated_record(play.enroll(enrollment(signer="new"), now=1.0))
    assert (record.state, record.reason) == (UNHEALTHY, "key_changed")
    assert record.refused_apps == (("shop", "key_changed"),)
    play.assert_rejected(h1.signed(HEARTBEAT, 2.0), RejectionReason.KEY_CHANGED, 2.0)
    rekeyed = SimulatedHost(signer="new", boot=1)
    actions = play.publish(rekeyed, HEARTBEAT, 3.0)
    assert only_updated_record(actions).key == rekeyed.identity.public_key
    play.pool.verdict(only_verify_action(actions).ticket, OK, 3.0)
    assert play.record_for(h1).state is HEALTHY


def test_enrolled_later(h1: SimulatedHost) -> None:
    """A provisional host is promoted only if the enrollment list has its key."""
    play = PoolDriver()
    play.publish(h1, ANNOUNCE)
    actions = play.enroll(enrollment(), now=1.0)
    assert only_updated_record(actions).apps == ("shop",)
    play.pool.verdict(only_verify_action(actions).ticket, OK, 1.0)
    assert play.record_for(h1).state is HEALTHY

    play = PoolDriver()
    play.publish(h1, ANNOUNCE)
    assert play.enroll(enrollment(signer="other"), now=1.0) == [Remove("h1")]


def test_apps_are_granted_one_by_one() -> None:
    """Only the announced apps that the host is not enrolled for are rejected."""
    play = PoolDriver(enrollment(apps=("shop", "blog-*")))
    host = SimulatedHost(apps=("shop", "admin", "blog-7", "Shop"))
    record = play.add_healthy_host(host)
    assert record.apps == ("shop", "blog-7")
    assert record.refused_apps == (("admin", "app_refused"), ("Shop", "app_refused"))
    assert play.pool.counters[RejectionReason.APP_REFUSED] == 2
    play.publish(host, HEARTBEAT, 1.0)
    assert play.pool.counters[RejectionReason.APP_REFUSED] == 2


def test_enrolled_apps_change(play: PoolDriver, h1: SimulatedHost) -> None:
    """Routing stops immediately for apps that are removed from the enrollment."""
    play.add_healthy_host(h1)
    record = only_updated_record(play.enroll(enrollment(apps=("blog",)), now=1.0))
    assert (record.state, record.apps) == (HEALTHY, ())
    assert record.refused_apps == (("shop", "app_refused"),)


# States and leases


def silence(play: PoolDriver, pinged_at: float) -> list[Action]:
    assert PingNats() in play.tick(pinged_at)
    return play.pool.nats_answered(pinged_at, pinged_at + 0.1)


def test_three_missed_heartbeats(play: PoolDriver, h1: SimulatedHost) -> None:
    """Heartbeats every 5 s; three missed make a host unhealthy."""
    play.add_healthy_host(h1)
    play.publish(h1, HEARTBEAT, 5.0)
    assert play.tick(19.9) == []
    record = only_updated_record(silence(play, 20.0))
    assert (record.state, record.reason, record.since) == (UNHEALTHY, "lease_expired", 20.1)


def test_only_a_later_ping_counts(play: PoolDriver, h1: SimulatedHost) -> None:
    """A lease expires only after NATS answers a PING that was sent after it was due."""
    play.add_healthy_host(h1)
    assert play.tick(15.0) == [PingNats()]
    assert play.tick(16.0) == []
    assert play.pool.nats_answered(14.9, 16.0) == []
    assert play.record_for(h1).state is HEALTHY
    play.publish(h1, HEARTBEAT, 16.1)
    assert play.pool.nats_answered(15.0, 16.2) == []
    assert play.record_for(h1).state is HEALTHY
    assert [PingNats()] == [a for a in play.tick(31.1) if isinstance(a, PingNats)]


def test_unanswered_ping_is_retried(play: PoolDriver, h1: SimulatedHost) -> None:
    """A lease expires only after NATS has answered."""
    play.add_healthy_host(h1)
    ping_times = [now for now in range(15, 35) if PingNats() in play.tick(float(now))]
    assert ping_times == list(range(15, 35, 2))
    assert play.record_for(h1).state is HEALTHY


def test_nats_outage(play: PoolDriver, h1: SimulatedHost) -> None:
    """Nothing expires during an outage, and leases restart in full afterward."""
    play.add_healthy_host(h1)
    play.pool.nats_lost(10.0)
    assert play.tick(1000.0)
    assert play.pool.nats_answered(9.0, 1000.0) == []
    play.tick(1002.0)
    assert play.pool.nats_answered(1002.0, 1003.0) == []
    assert PingNats() not in play.tick(1017.9)
    assert play.record_for(h1).state is HEALTHY
    assert only_updated_record(silence(play, 1018.0)).reason == "lease_expired"


def test_no_host_is_forgotten_during_a_nats_outage(play: PoolDriver, h1: SimulatedHost) -> None:
    """Nothing expires, and verification continues."""
    play.publish(SimulatedHost("x1"), ANNOUNCE)
    verification = only_verify_action(play.publish(h1, ANNOUNCE))
    play.pool.nats_lost(1.0)
    play.tick(1000.0)
    assert len(play.pool.records()) == 2
    assert only_updated_record(play.pool.verdict(verification.ticket, OK, 1000.0)).state is HEALTHY
    assert only_verify_action(play.tick(1060.0))


@pytest.mark.extended
def test_reverification_is_spread_out_after_an_outage() -> None:
    """Reverification is spread out after NATS recovers."""
    hosts = [SimulatedHost(f"h{n}") for n in range(300)]
    play = PoolDriver(*(enrollment(host.host_id) for host in hosts))
    for host in hosts:
        play.add_healthy_host(host)
    play.pool.nats_lost(1.0)
    play.pool.nats_answered(100.0, 100.0)
    for host in hosts:
        assert play.publish(host, ANNOUNCE, 100.0) == []
    first: dict[str, int] = {}
    for second in range(100, 161):
        for action in play.tick(second):
            if isinstance(action, Verify):
                first.setdefault(action.host_id, second)
                play.pool.verdict(action.ticket, OK, second)
        for host in hosts if second % 10 == 0 else ():
            play.publish(host, HEARTBEAT, second)
    assert len(first) == 300
    assert max(Counter(first.values()).values()) < 20


def test_stall(play: PoolDriver, h1: SimulatedHost) -> None:
    """A 12 s event loop stall does not make any host unhealthy."""
    play.add_healthy_host(h1)
    play.publish(h1, HEARTBEAT, 5.0)
    play.pool.stalled(12.0, 20.0)
    assert play.tick(20.0) == []
    assert play.pool.nats_answered(20.0, 20.1) == []
    assert PingNats() not in play.tick(34.9)
    assert only_updated_record(silence(play, 35.0)).reason == "lease_expired"


def test_an_enrollment_that_a_clock_correction_revives_expires_again(h1: SimulatedHost) -> None:
    """A tunneled host is not in the pool, and depends on the callback."""
    tunneled = enrollment("tunneled", expires=WALL_CLOCK_START + 1800)
    play = PoolDriver(enrollment(), tunneled, wall=WALL_CLOCK_START + 3600)
    play.tick(0.0)
    play.wall = WALL_CLOCK_START
    for second in range(STEP_CONFIRMATIONS):
        play.publish(h1, HEARTBEAT, second)
    assert play.pool.grant("tunneled", 10.0, play.wall + 10) == tunneled
    changed: list[str] = []
    play.pool.on_grant_change.append(changed.append)
    play.tick(1801.0)
    assert changed == ["tunneled"]


@pytest.mark.parametrize("step", [3600.0, -3600.0, 1e9])
def test_clock_jump(step: float) -> None:
    """A jump in the gateway's clock does not demote any host."""
    hosts = [SimulatedHost(f"h{n}") for n in range(3)]
    play = PoolDriver(*(enrollment(h.host_id, expires=WALL_CLOCK_START + 1800) for h in hosts))
    for host in hosts:
        play.add_healthy_host(host)
    play.wall += step
    for second in range(5, 120, 5):
        for host in hosts:
            play.publish(host, HEARTBEAT, second)
        for action in play.tick(second):
            if isinstance(action, Verify):
                play.pool.verdict(action.ticket, OK, second)
            if isinstance(action, PingNats):
                play.pool.nats_answered(second, second)
    assert {record.state for record in play.pool.records()} == {HEALTHY}
    play.assert_rejected(hosts[0].signed(HEARTBEAT, 120.0 + 600), RejectionReason.STALE, 120.0)


def test_corrected_clock(h1: SimulatedHost) -> None:
    """Messages are accepted again once the wall clock is corrected."""
    play = PoolDriver(enrollment(), wall=WALL_CLOCK_START + 3600)
    play.assert_rejected(h1.signed(HEARTBEAT, 1.0), RejectionReason.STALE, 1.0)
    play.wall = WALL_CLOCK_START
    for second in range(2, 20):
        play.publish(h1, HEARTBEAT, second)
    play.wall += 3600  # from now on this is the wrong time
    play.publish(h1, HEARTBEAT, 21.0)
    assert play.pool.counters[RejectionReason.STALE] == 1


def test_leave(play: PoolDriver, h1: SimulatedHost) -> None:
    """A host that left is unhealthy, kept 5 minutes for status, then removed."""
    play.add_healthy_host(h1)
    record = only_updated_record(play.publish(h1, LEAVE, 1.0))
    assert (record.state, record.reason, record.since) == (UNHEALTHY, "left", 1.0)
    assert play.tick(300.9) == []
    assert play.tick(301.0) == [Remove("h1")]
    assert play.tick(10_000.0) == []


def test_a_changed_enrollment_does_not_bring_back_a_host_that_left(
    play: PoolDriver, h1: SimulatedHost
) -> None:
    """The host would pass a challenge while it drains."""
    play.add_healthy_host(h1)
    play.publish(h1, LEAVE, 1.0)
    actions = play.enroll(enrollment(apps=("shop", "blog")), now=2.0)
    assert not any(isinstance(action, Verify) for action in actions)


def test_back_from_unhealthy(play: PoolDriver, h1: SimulatedHost) -> None:
    """An unhealthy host must be verified again to become healthy."""
    play.add_healthy_host(h1)
    old = only_verify_action(play.publish(h1, ANNOUNCE, 5.0))
    play.publish(h1, LEAVE, 6.0)
    assert play.pool.verdict(old.ticket, OK, 6.0) == []
    verification = only_verify_action(play.publish(h1, HEARTBEAT, 7.0))
    assert play.record_for(h1).state is UNHEALTHY
    record = only_updated_record(play.pool.verdict(verification.ticket, OK, 8.0))
    assert (record.state, record.reason, record.since) == (HEALTHY, "verified", 8.0)


def test_good_verdict_for_a_silent_host(play: PoolDriver, h1: SimulatedHost) -> None:
    """A host is healthy only if it is verified and its lease is current."""
    verification = only_verify_action(play.publish(h1, ANNOUNCE))
    assert play.pool.verdict(verification.ticket, OK, 15.0) == []
    assert play.record_for(h1).state is PROVISIONAL
    verification = only_verify_action(play.publish(h1, HEARTBEAT, 16.0))
    assert only_updated_record(play.pool.verdict(verification.ticket, OK, 16.0)).state is HEALTHY


def test_transitions_are_total() -> None:
    """Provisional -> healthy -> unhealthy -> removed; healthy only by verification."""
    for (state, event), after in TRANSITIONS.items():
        assert (after is HEALTHY) == (event is HostEvent.VERIFIED)
        assert (after is None) == (event is HostEvent.FORGOTTEN)
        assert state is not HEALTHY or after is not None


# caps


@pytest.mark.extended
def test_flood_by_number(play: PoolDriver, h1: SimulatedHost) -> None:
    """The number of provisional hosts is capped, and they evict no other host."""
    play.add_healthy_host(h1)
    for n in range(1000):
        play.publish(SimulatedHost(f"x{n}"), ANNOUNCE)
    play.assert_rejected(SimulatedHost("x1000").signed(ANNOUNCE), RejectionReason.TOO_MANY)
    assert play.record_for(h1).state is HEALTHY
    play.publish(SimulatedHost("x5"), LEAVE)
    play.receive(replace(SimulatedHost("x5", sequence=1)).signed(LEAVE))
    assert play.publish(SimulatedHost("x1000"), ANNOUNCE)
    play.enroll(enrollment("h7"))
    assert only_verify_action(play.publish(SimulatedHost("h7"), ANNOUNCE))


@pytest.mark.extended
def test_flood_by_bytes(play: PoolDriver, h1: SimulatedHost) -> None:
    """The size of provisional hosts is capped, including their later messages."""
    play.add_healthy_host(h1)
    big = tuple("a" * 250 + str(n) for n in range(200))
    hosts = [SimulatedHost(f"x{n}", apps=big) for n in range(100)]
    for host in hosts:
        play.publish(host, ANNOUNCE)
    assert 70 < len(play.pool.records()) < 82
    assert play.pool.counters[RejectionReason.TOO_MANY] == 101 - len(play.pool.records())
    late = SimulatedHost("late", apps=())
    play.publish(late, ANNOUNCE)
    late.apps = big
    play.assert_rejected(late.signed(HEARTBEAT), RejectionReason.TOO_MANY)
    play.tick(30.0)
    assert [record.host_id for record in play.pool.records()] == ["h1"]
    assert play.publish(replace(late), ANNOUNCE, 30.0)


def test_cap_of_hosts() -> None:
    """Memory stays bounded."""
    play = PoolDriver(*(enrollment(f"h{n}") for n in range(4)), settings=PoolSettings(max_hosts=2))
    play.publish(SimulatedHost("h0"), ANNOUNCE)
    play.publish(SimulatedHost("h1"), ANNOUNCE)
    play.assert_rejected(SimulatedHost("h2").signed(ANNOUNCE), RejectionReason.TOO_MANY)
    play.tick(31.0)
    assert play.publish(SimulatedHost("h2"), ANNOUNCE, 31.0)


# verification


def test_verified_again(play: PoolDriver, h1: SimulatedHost) -> None:
    """Hosts are reverified every 60 s, with jitter."""
    play.add_healthy_host(h1)
    challenge_times = []
    for second in range(1, 601):
        if second % 5 == 0:
            play.publish(h1, HEARTBEAT, second)
        for action in play.tick(second):
            assert isinstance(action, Verify)
            challenge_times.append(second)
            assert play.pool.verdict(action.ticket, OK, second) == []
    gaps = [b - a for a, b in zip([0, *challenge_times], challenge_times, strict=False)]
    assert all(45 <= gap <= 61 for gap in gaps)
    assert len(set(gaps)) > 2
    assert play.record_for(h1).verified_at == challenge_times[-1]


@pytest.mark.parametrize("trigger", ["announce", "boot", "suspect"])
def test_events_trigger_verification(play: PoolDriver, h1: SimulatedHost, trigger: str) -> None:
    """Announcing again triggers verification, as does being suspected."""
    play.add_healthy_host(h1)
    if trigger == "boot":
        h1.boot += 1
    actions = (
        play.pool.suspect("h1", 5.0)
        if trigger == "suspect"
        else play.publish(h1, ANNOUNCE if trigger == "announce" else HEARTBEAT, 5.0)
    )
    verification = only_verify_action(actions)
    assert play.record_for(h1).state is HEALTHY
    assert only_updated_record(play.pool.verdict(verification.ticket, BAD, 5.1)).state is UNHEALTHY


def test_challenges_are_spaced(play: PoolDriver, h1: SimulatedHost) -> None:
    """Frequent announcements do not cause frequent challenges."""
    play.add_healthy_host(h1)
    verification = 0
    for tenth in range(1, 101):
        now = tenth / 10
        for action in play.publish(h1, ANNOUNCE, now) + play.tick(now):
            if isinstance(action, Verify):
                verification += 1
                play.pool.verdict(action.ticket, OK, now)
    assert 9 <= verification <= 10


def test_failed_verification(play: PoolDriver, h1: SimulatedHost) -> None:
    """An invalid signature removes the host from routing until it is verified again."""
    play.add_healthy_host(h1)
    verification = only_verify_action(play.publish(h1, ANNOUNCE, 5.0))
    record = only_updated_record(play.pool.verdict(verification.ticket, BAD, 5.0))
    assert (record.state, record.reason) == (UNHEALTHY, "verification: bad_signature")
    assert record.detail == BAD.detail
    failures = []
    for second in range(6, 160):
        if second % 5 == 0:
            play.publish(h1, HEARTBEAT, second)
        for action in play.tick(second):
            assert isinstance(action, Verify)
            failures.append(second)
            play.pool.verdict(action.ticket, BAD, second)
    assert failures == [6, 8, 12, *range(20, 160, 10)]
    verification = only_verify_action(play.publish(h1, ANNOUNCE, 160.0))
    assert only_updated_record(play.pool.verdict(verification.ticket, OK, 160.0)).state is HEALTHY


def test_silent_failed_host_is_not_retried_forever(play: PoolDriver, h1: SimulatedHost) -> None:
    """A silent unhealthy host is kept for 5 minutes without challenges."""
    play.pool.verdict(only_verify_action(play.publish(h1, ANNOUNCE)).ticket, BAD, 0.0)
    verification = 0
    for second in range(1, 300):
        for action in play.tick(second):
            assert isinstance(action, Verify)
            verification += 1
            play.pool.verdict(action.ticket, BAD, second)
    assert verification == 3
    assert play.tick(300.0) == [Remove("h1")]


def test_failed_host_is_kept_while_it_sends_heartbeats(play: PoolDriver, h1: SimulatedHost) -> None:
    """Status keeps showing why the host is not routed to."""
    for second in range(0, 1000, 5):
        for action in play.publish(h1, HEARTBEAT, second) + play.tick(second):
            assert not isinstance(action, Remove)
            if isinstance(action, Verify):
                play.pool.verdict(action.ticket, BAD, second)
    assert play.record_for(h1).since == 0.0


def test_stale_verdict(play: PoolDriver, h1: SimulatedHost) -> None:
    """A verdict applies once, and only to the boot and address it was requested for."""
    first = only_verify_action(play.publish(h1, ANNOUNCE))
    h1.boot += 1
    actions = play.publish(h1, ANNOUNCE, 1.0)
    second = only_verify_action(actions)
    h1.address = "http://10.0.0.2:8001"
    third = only_verify_action(play.publish(h1, ANNOUNCE, 2.0))
    assert third.address == h1.address
    for stale in (first, second, replace(third, ticket=999)):
        assert not play.pool.is_ticket_valid(stale.ticket)
        assert play.pool.verdict(stale.ticket, OK, 2.0) == []
        assert play.pool.verdict(stale.ticket, BAD, 2.0) == []
    assert play.record_for(h1).state is PROVISIONAL
    assert play.pool.is_ticket_valid(third.ticket)
    assert only_updated_record(play.pool.verdict(third.ticket, OK, 2.0)).address == h1.address
    assert play.pool.verdict(third.ticket, BAD, 2.0) == []
    assert play.record_for(h1).state is HEALTHY


def test_unchanged_heartbeat_causes_no_actions(play: PoolDriver, h1: SimulatedHost) -> None:
    """Unchanged heartbeat causes no actions."""
    play.add_healthy_host(h1)
    assert play.publish(h1, HEARTBEAT, 5.0) == []


def test_description_changes(play: PoolDriver, h1: SimulatedHost) -> None:
    """Changes to the description in a heartbeat apply immediately."""
    play.add_healthy_host(h1)
    message = with_description(
        h1.message(HEARTBEAT, 5.0), weight=7, region="us", version="2", apps=()
    )
    record = only_updated_record(play.receive(signed(message, h1.identity), 5.0))
    assert (record.weight, record.region, record.version, record.apps) == (7, "us", "2", ())
    assert record.state is HEALTHY


# Hosts whose app is not accepting connections


def test_host_is_not_routed_while_its_app_is_down(play: PoolDriver, h1: SimulatedHost) -> None:
    """A sidecar whose app is down gets no traffic, and status shows the reason."""
    play.add_healthy_host(h1)
    h1.ready = False
    record = only_updated_record(play.publish(h1, HEARTBEAT, 1.0))
    assert (record.state, record.reason) == (UNHEALTHY, "app_unreachable")
    assert "URL" in record.detail
    # Neither the schedule nor the data plane triggers a verification in the meantime.
    assert play.publish(h1, ANNOUNCE, 2.0) == play.pool.suspect("h1", 2.0) == play.tick(70.0) == []
    h1.ready = True
    verification = only_verify_action(play.publish(h1, ANNOUNCE, 71.0))
    assert play.record_for(h1).state is UNHEALTHY
    assert only_updated_record(play.pool.verdict(verification.ticket, OK, 71.0)).state is HEALTHY


def test_a_host_that_begins_without_its_app(play: PoolDriver, h1: SimulatedHost) -> None:
    """The host is listed with its reason at once, and serves when its app is ready."""
    h1.ready = False
    assert only_updated_record(play.publish(h1, ANNOUNCE)).reason == "app_unreachable"
    h1.ready = True
    assert play.pool.verdict(only_verify_action(play.publish(h1, HEARTBEAT, 1.0)).ticket, OK, 1.0)
    assert play.record_for(h1).state is HEALTHY


def test_app_stops_during_verification(play: PoolDriver, h1: SimulatedHost) -> None:
    """A pending verdict does not make a host healthy after its app stops."""
    verification = only_verify_action(play.publish(h1, ANNOUNCE))
    h1.ready = False
    play.publish(h1, HEARTBEAT, 0.1)
    assert play.pool.verdict(verification.ticket, OK, 0.2) == []
    assert play.record_for(h1).reason == "app_unreachable"


def test_host_moves_while_its_app_is_down(play: PoolDriver, h1: SimulatedHost) -> None:
    """A host that is not serving does not keep its old address."""
    play.add_healthy_host(h1)
    h1.ready = False
    h1.address = "http://10.0.0.2:8001"
    record = only_updated_record(play.publish(h1, ANNOUNCE, 1.0))
    assert (record.address, record.pending_address) == (h1.address, None)
    h1.ready = True
    assert only_verify_action(play.publish(h1, ANNOUNCE, 2.0)).address == h1.address


def test_unenrolled_host_stays_unenrolled_without_its_app(play: PoolDriver) -> None:
    """Status reveals nothing more about an unenrolled host."""
    unenrolled = SimulatedHost("x1", ready=False)
    assert only_updated_record(play.publish(unenrolled, ANNOUNCE)).reason == "not_enrolled"
    play.publish(unenrolled, HEARTBEAT, 1.0)
    assert play.record_for(unenrolled).state is PROVISIONAL
    play.enroll(enrollment(), enrollment("x1"), now=2.0)
    assert (play.record_for(unenrolled).state, play.record_for(unenrolled).reason) == (
        UNHEALTHY,
        "app_unreachable",
    )
