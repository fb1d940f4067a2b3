"""Which gateways' addresses belong in DNS."""

from ipaddress import ip_address

import pytest

from smartgw.control.health.heartbeat import DnsReport, GatewayReport, Listening
from smartgw.features.dns.pool import Member, PoolTracker, select
from smartgw_dns.zones.catalog import AAAA, A


def report(status: str = "ready", *addresses: str, leaving: bool = False) -> GatewayReport:
    return GatewayReport(
        gateway="g1",
        cluster="east",
        version="1",
        revision=1,
        mode="live",
        leaving=leaving,
        problems=(),
        dns=DnsReport(addresses=addresses or ("192.0.2.1",), status=status),
    )


def state(tracker: PoolTracker, now: float, listening: Listening | None = None) -> str:
    (gateway,) = tracker.update(now, listening)
    return "stable" if gateway.stable else "ready" if gateway.ready else "down"


def seconds_until_stable(tracker: PoolTracker, start: int) -> int:
    for now in range(start, start + 1_000, 5):
        tracker.record(report(), now)
        if state(tracker, now) == "stable":
            return now - start
    raise AssertionError("never stable")


def test_silence_counts_only_while_reports_are_being_delivered() -> None:
    tracker = PoolTracker()
    last = seconds_until_stable(tracker, 0)
    assert state(tracker, last + 500, None) == "stable"
    assert state(tracker, last + 500, Listening(since=0, until=last + 14)) == "stable"
    assert state(tracker, 1_014, Listening(since=1_000, until=1_014)) == "stable"
    assert state(tracker, 1_015, Listening(since=1_000, until=1_015)) == "down"
    # Reconnecting to NATS does not revive a failed gateway.
    assert state(tracker, 1_020, Listening(since=1_020, until=1_020)) == "down"
    assert tracker.update(last + 3_600, None) == ()


def test_repeated_failures_double_the_hold() -> None:
    tracker = PoolTracker()
    holds = []
    for start in (*range(0, 3_200, 400), 10_000):
        holds.append(seconds_until_stable(tracker, start))
        tracker.record(report("unready"), start + 350)
        assert state(tracker, start + 352) == "stable"
        assert state(tracker, start + 353) == "down"
    assert holds == [10, 10, 20, 40, 80, 160, 300, 300, 300]
    assert seconds_until_stable(tracker, 10_400) == 10


@pytest.mark.parametrize("last", [report("draining"), report(leaving=True)])
def test_a_planned_stop_counts_immediately_and_is_not_a_failure(last: GatewayReport) -> None:
    tracker = PoolTracker()
    for start in (0, 100, 200):
        assert seconds_until_stable(tracker, start) == 10
        tracker.record(last, start + 50)
        assert state(tracker, start + 50) == "down"


def test_invalid_addresses_are_ignored() -> None:
    tracker = PoolTracker()
    tracker.record(report("ready", "example.com"), 0)
    assert tracker.update(0, None) == ()


def member(number: int, cluster: str, condition: str) -> Member:
    return Member(
        name=f"{cluster}/{number}",
        cluster=cluster,
        addresses=(bytes((192, 0, 2, number)),),
        ready=condition != "down",
        stable=condition == "stable",
    )


@pytest.mark.parametrize(
    ("east", "west", "current", "prefer", "expected"),
    [
        ("stable", "stable", [], None, [1, 2]),
        ("stable", "down", [1, 2], None, [1]),
        ("stable", "ready", [1], None, [1]),
        ("stable", "ready", [1, 2], None, [1, 2]),
        ("stable", "ready", None, None, [1, 2]),
        ("down", "ready", [1], None, [2]),
        ("down", "down", [1], None, [1, 2]),
        ("stable", "stable", [1], "west", [2]),
        ("stable", "ready", [1], "west", [1]),
        ("stable", "down", [2], "west", [1]),
        ("down", "down", [2], "west", [1, 2]),
        ("stable", "stable", [1], "any", [1, 2]),
    ],
)
def test_selection(
    east: str, west: str, current: list[int] | None, prefer: str | None, expected: list[int]
) -> None:
    pool = [member(1, "east", east), member(2, "west", west)]
    listed = tuple(bytes((192, 0, 2, number)) for number in current or ())
    chosen = select(pool, None if current is None else {A: listed, AAAA: ()}, prefer)
    assert [address[3] for address in chosen[A]] == expected
    assert chosen[AAAA] == ()


def test_a_shared_address_stays_and_each_family_falls_back_separately() -> None:
    shared = ip_address("192.0.2.1").packed
    ipv6 = ip_address("2001:db8::1").packed
    pool = [
        Member("east/1", "east", (shared, ipv6), ready=False, stable=False),
        member(1, "west", "stable"),
        member(2, "west", "down"),
    ]
    assert select(pool, None, None) == {A: (shared,), AAAA: (ipv6,)}
