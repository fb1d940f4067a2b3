"""Which gateways' addresses belong in DNS."""

from ipaddress import ip_address

import pytest

from smartgw.control.health.heartbeat import DnsReport
from smartgw.control.health.report_table import Listening
from smartgw.features.dns.pool import (
    STOPPED,
    Member,
    MemberState,
    PoolTracker,
    drain_withdraws_address,
    select,
)
from smartgw_dns.zones.catalog import AAAA, A

EAST = "east/1"
URL = "https://192.0.2.1:7443"


def report(status: str = "ready", address: str = "192.0.2.1") -> DnsReport:
    return DnsReport(addresses=(address,), status=status)


@pytest.fixture
def tracker() -> PoolTracker:
    tracker = PoolTracker()
    tracker.record(EAST, report(), 0, URL)
    return tracker


def state(
    tracker: PoolTracker, now: float, listening: Listening | None = None, *unreachable: str
) -> str:
    """Return the state of EAST, as a healthy name server in `west` sees it."""
    tracker.record("west/2", report(address="192.0.2.2"), now)
    pool = tracker.update(now, listening, unreachable)
    return next((item.state.value for item in pool if item.name == EAST), "forgotten")


def seconds_until_stable(tracker: PoolTracker, start: int) -> int:
    for now in range(start, start + 1_000, 5):
        tracker.record(EAST, report(), now)
        if state(tracker, now) == "stable":
            return now - start
    raise AssertionError("never stable")


def test_silence_alone_counts_only_while_reports_are_being_delivered(tracker: PoolTracker) -> None:
    assert state(tracker, 500, None) == "stable"
    assert state(tracker, 500, Listening(since=0, until=14)) == "stable"
    assert state(tracker, 1_014, Listening(since=1_000, until=1_014)) == "stable"
    assert state(tracker, 1_015, Listening(since=1_000, until=1_015)) == "down"
    # Reconnecting to NATS does not revive a failed gateway.
    assert state(tracker, 1_020, Listening(since=1_020, until=1_020)) == "down"
    assert state(tracker, 3_600) == "forgotten"


def test_failed_probes_withdraw_a_silent_gateway_without_nats(tracker: PoolTracker) -> None:
    assert not tracker.due_for_probe(6)
    assert [item.peer_url for item in tracker.due_for_probe(7)] == [URL]
    tracker.record_probe(EAST, 7, responded=False)
    tracker.record_probe(EAST, 8, responded=False)
    assert state(tracker, 11) == "stable"
    assert state(tracker, 12) == "down"
    tracker.record_probe(EAST, 11, responded=True)
    assert state(tracker, 13) == "down"
    assert seconds_until_stable(tracker, 20) == 10


def test_a_silent_gateway_stays_while_some_probes_succeed(tracker: PoolTracker) -> None:
    for now in range(10, 100, 10):
        tracker.record_probe(EAST, now, responded=True)
        tracker.record_probe(EAST, now - 1, responded=False)  # an earlier probe times out
        tracker.record_probe(EAST, now + 7, responded=False)
        assert state(tracker, now + 12, Listening(since=0, until=now + 12)) == "stable"


def test_gateways_behind_one_peer_url_fail_with_their_cluster(tracker: PoolTracker) -> None:
    tracker.record("east/3", report(address="192.0.2.3"), 0, URL)
    assert not tracker.due_for_probe(10)
    assert state(tracker, 11, None, "east") == "stable"
    assert state(tracker, 12, None, "east") == "down"


def test_the_last_gateway_is_not_forgotten_and_returns_at_once(tracker: PoolTracker) -> None:
    assert select(tracker.update(10_000, None, ["east"]), None)[A]
    tracker.record(EAST, report(), 10_001)
    assert tracker.update(10_001, None)[0].state is MemberState.STABLE


def test_a_removed_machine_is_forgotten(tracker: PoolTracker) -> None:
    tracker.forget_removed(lambda _: ["1"])
    assert state(tracker, 0) == "stable"
    tracker.forget_removed(lambda _: ["2"])
    assert state(tracker, 0) == "forgotten"


def test_a_starting_gateway_is_held_back() -> None:
    tracker = PoolTracker()
    tracker.record(EAST, report("unready"), 0)
    assert state(tracker, 0) == "unready"
    assert seconds_until_stable(tracker, 5) == 10


def test_repeated_failures_double_the_hold(tracker: PoolTracker) -> None:
    holds = []
    for start in (*range(0, 3_200, 400), 10_000):
        holds.append(seconds_until_stable(tracker, start))
        tracker.record(EAST, report("unready"), start + 350)
        assert state(tracker, start + 352) == "stable"
        assert state(tracker, start + 353) == "unready"
    assert holds == [0, 10, 20, 40, 80, 160, 300, 300, 300]
    assert seconds_until_stable(tracker, 10_400) == 10


def test_a_planned_stop_counts_immediately_and_is_not_a_failure(tracker: PoolTracker) -> None:
    for start in (0, 100, 200):
        tracker.record(EAST, report("draining"), start)
        assert state(tracker, start) == "draining"
        tracker.record(EAST, report(STOPPED), start)
        assert state(tracker, start) == "down"
        assert seconds_until_stable(tracker, start + 50) == 10


@pytest.mark.parametrize(("saved", "hold"), [("stable", 0), ("recovering", 80), ("down", 80)])
def test_a_restart_keeps_the_state_and_the_hold(saved: str, hold: int) -> None:
    tracker = PoolTracker()
    tracker.restore([Member(EAST, ("192.0.2.1",), MemberState(saved), URL, hold=80)], 0)
    assert state(tracker, 0) == saved
    assert bool(tracker.due_for_probe(0)) == (saved != "down")
    assert seconds_until_stable(tracker, 0) == hold


def test_invalid_addresses_are_ignored(tracker: PoolTracker) -> None:
    tracker.record(EAST, report(address="example.com"), 0)
    assert tracker.update(0, None) == ()


def member(number: int, cluster: str, condition: str) -> Member:
    return Member(f"{cluster}/{number}", (f"192.0.2.{number}",), MemberState(condition))


@pytest.mark.parametrize(
    ("east", "west", "prefer", "expected"),
    [
        ("stable", "stable", None, [1, 2]),
        ("stable", "down", None, [1]),
        ("stable", "recovering", None, [1]),
        ("unready", "recovering", None, [2]),
        ("down", "unready", None, [2]),
        ("draining", "unready", None, [2]),
        ("down", "draining", None, [2]),
        ("down", "down", None, [1, 2]),
        ("stable", "stable", "west", [2]),
        ("stable", "recovering", "west", [1]),
        ("stable", "down", "west", [1]),
        ("down", "down", "west", [1, 2]),
        ("stable", "stable", "any", [1, 2]),
    ],
)
def test_selection(east: str, west: str, prefer: str | None, expected: list[int]) -> None:
    chosen = select([member(1, "east", east), member(2, "west", west)], prefer)
    assert [address[3] for address in chosen[A]] == expected
    assert chosen[AAAA] == ()


def test_a_shared_address_stays_and_each_family_falls_back_separately() -> None:
    shared = ip_address("192.0.2.1")
    ipv6 = ip_address("2001:db8::1")
    pool = [
        Member(EAST, (str(shared), str(ipv6)), MemberState.DOWN),
        member(1, "west", "stable"),
        member(2, "west", "down"),
    ]
    assert select(pool, None) == {A: (shared.packed,), AAAA: (ipv6.packed,)}


def test_a_drain_withdraws_only_an_address_that_another_can_replace() -> None:
    own = member(1, "east", "stable")
    assert drain_withdraws_address([own, member(2, "west", "stable")], EAST)
    assert not drain_withdraws_address([own, member(2, "west", "down")], EAST)
    assert not drain_withdraws_address([own, member(1, "west", "stable")], EAST)
