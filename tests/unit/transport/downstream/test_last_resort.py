"""Which connections are closed under memory pressure, and when others are refused."""

from collections import Counter
from functools import partial

import pytest

from smartgw.transport.downstream.last_resort import (
    BACKED_UP_BYTES,
    PROTECTED_BYTES,
    LastResort,
    choose_victims,
    choose_victims_for_sockets,
    is_excessive,
)
from smartgw.transport.memory_holder import Activity, Holder
from smartgw.transport.memory_limit import CONNECTION_BYTES

LIMIT = 1_000 * CONNECTION_BYTES


@pytest.fixture(autouse=True)
def _rounds_take_no_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw.transport.downstream.last_resort._PAUSE_FACTOR", 0)


def holders(
    network: str, count: int, activity: Activity = Activity.BUSY, size: int = CONNECTION_BYTES
) -> list[Holder]:
    return [Holder(network, activity, size, lambda: None) for _ in range(count)]


def losses(candidates: list[Holder], connections: int) -> dict[str, int]:
    victims = choose_victims(candidates, connections * CONNECTION_BYTES)
    return Counter(victim.network for victim in victims)


def test_the_largest_networks_lose_until_they_are_equal() -> None:
    candidates = holders("a", 500) + holders("b", 300) + holders("c", 100)
    assert losses(candidates, 150) == {"a": 150}
    assert losses(candidates, 300) == {"a": 250, "b": 50}


def test_stalled_connections_go_first_and_busy_ones_last() -> None:
    candidates = [each for activity in Activity for each in holders("a", 100, activity)]
    closed = [victim.activity for victim in choose_victims(candidates, 201 * CONNECTION_BYTES)]
    assert closed == [Activity.STALLED] * 100 + [Activity.IDLE] * 100 + [Activity.BUSY]


def test_full_buffers_outweigh_a_larger_office() -> None:
    attack = holders("attacker", 300, Activity.STALLED, BACKED_UP_BYTES)
    assert losses(holders("office", 900) + attack, 1_000) == {"attacker": 125}


def test_a_small_client_loses_nothing() -> None:
    candidates = holders("team", 64, Activity.STALLED) + holders("large", 100)
    assert losses(candidates, 10_000) == {"large": 100 - 64}


def test_one_round_spares_much_smaller_networks() -> None:
    assert losses(holders("office", 200) + holders("attacker", 1_000), 10_000) == {"attacker": 750}


def test_usage_that_stays_high_is_answered_once_unless_it_is_urgent() -> None:
    closed: list[None] = []
    candidates = [Holder("a", Activity.BUSY, CONNECTION_BYTES, lambda: closed.append(None))] * 500
    rule = LastResort(lambda: candidates, lambda _: None)
    found = []
    for number, used in enumerate((800, 850, 850, 860, 820, 950, 950, 950, 700, 850)):
        closed.clear()
        rule.step(used * CONNECTION_BYTES, LIMIT, now=0.15 * number)
        found.append(len(closed))
    assert found == [0, 100, 0, 10, 0, 200, 0, 200, 0, 100]


def test_rounds_continue_while_socket_buffers_keep_usage_high() -> None:
    """Decoys that free nothing must not park a container where each burst refuses everybody."""
    rule = LastResort(lambda: holders("a", 900), lambda _: None)
    used = 850 * CONNECTION_BYTES
    rule.step(used, LIMIT, now=0.0, in_sockets=LIMIT // 2)
    assert rule.next_round(used, LIMIT, now=0.1, in_sockets=LIMIT // 2) is None
    due = rule.next_round(used, LIMIT, now=0.3, in_sockets=LIMIT // 2)
    assert due is not None
    assert due.size == 100 * CONNECTION_BYTES
    assert rule.next_round(used, LIMIT, now=0.3, in_sockets=LIMIT // 8) is None


def test_repeated_rounds_close_only_connections_with_full_sockets() -> None:
    """The buffers may belong to tunnels or another worker, which is no reason to trim an office."""
    closed: list[str] = []
    office = Holder("office", Activity.IDLE, CONNECTION_BYTES, lambda: closed.append("office"))
    full = Holder("a", Activity.BUSY, LIMIT // 50, lambda: closed.append("a"), LIMIT // 50)
    rule = LastResort(lambda: [office] * 600 + [full] * 10, lambda _: None)
    used = 820 * CONNECTION_BYTES
    rule.step(used, LIMIT, now=0.0, in_sockets=LIMIT // 2)
    closed.clear()
    rule.step(used, LIMIT, now=0.3, in_sockets=LIMIT // 2)
    assert set(closed) == {"a"}


def test_quiet_connections_still_count_toward_the_size_of_their_network() -> None:
    """Otherwise, a visitor's one download would be the largest next to a stranger's flood."""
    size = 100 * CONNECTION_BYTES
    download = Holder("visitor", Activity.BUSY, size, lambda: None, in_socket=size)
    stalled = download._replace(network="stranger")
    candidates = [*holders("stranger", 900), stalled, download]
    assert choose_victims_for_sockets(candidates, LIMIT) == [stalled]


def test_a_large_idle_network_does_not_shield_the_sockets_of_smaller_ones() -> None:
    mib = 1 << 20
    limit = 512 * mib
    remaining: dict[int, Holder] = {}

    def connect(network: str, count: int, activity: Activity, in_socket: int = 0) -> None:
        for key in range(len(remaining), len(remaining) + count):
            close = partial(remaining.__delitem__, key)
            size = CONNECTION_BYTES + in_socket
            remaining[key] = Holder(network, activity, size, close, in_socket)

    def in_sockets() -> int:
        return sum(holder.in_socket for holder in remaining.values())

    connect("office", 4_000, Activity.IDLE)
    connect("office", 5, Activity.BUSY, mib)
    for number in range(20):
        connect(f"stalled-{number}", 3, Activity.STALLED, 3 * mib)
    heap = int(0.85 * limit) - in_sockets()  # which does not shrink
    rule = LastResort(lambda: list(remaining.values()), lambda _: None)
    for tick in range(20):
        rule.step(heap + in_sockets(), limit, tick / 10, in_sockets())
    assert not is_excessive(heap + in_sockets(), limit)
    office = Counter(each.activity for each in remaining.values() if each.network == "office")
    assert office[Activity.BUSY] == 5
    assert office[Activity.IDLE] > 2_000  # only the first round closes any


@pytest.mark.parametrize(
    ("size", "in_socket"), [(PROTECTED_BYTES, PROTECTED_BYTES), (2 * PROTECTED_BYTES, 9 << 10)]
)
def test_sockets_that_cannot_free_enough_do_not_expose_a_download(
    size: int, in_socket: int
) -> None:
    """These networks are either protected, or only estimated to be large."""
    others = [Holder(str(key), Activity.STALLED, size, lambda: None, in_socket) for key in range(9)]
    download = Holder("visitor", Activity.BUSY, LIMIT // 10, lambda: None, LIMIT // 10)
    candidates = [*holders("stranger", 900), *others, download]
    assert not choose_victims_for_sockets(candidates, LIMIT // 5)


def test_the_pause_after_a_round_ends_when_sockets_exceed_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("smartgw.transport.downstream.last_resort._PAUSE_FACTOR", 1e12)
    rule = LastResort(lambda: holders("a", 900), lambda _: None)
    rule.step(850 * CONNECTION_BYTES, LIMIT, now=0.0, in_sockets=LIMIT // 2)
    assert not rule.next_round(LIMIT, LIMIT, now=0.1, in_sockets=LIMIT // 2)
    assert not rule.next_round(LIMIT + 1, LIMIT, now=0.1, in_sockets=0)
    assert rule.next_round(LIMIT + 1, LIMIT, now=0.1, in_sockets=LIMIT // 2)


def test_continued_growth_does_not_postpone_a_full_round() -> None:
    rule = LastResort(lambda: holders("a", 900), lambda _: None)
    for number in range(3):
        rule.step((950 + number) * CONNECTION_BYTES, LIMIT, now=0.1 * number)
    due = rule.next_round(953 * CONNECTION_BYTES, LIMIT, now=0.3)
    assert due is not None
    assert due.size == 203 * CONNECTION_BYTES


def test_others_are_refused_if_closing_does_not_help() -> None:
    """A network that always has something to lose must not switch off the refusals."""
    named: list[str] = []
    rule = LastResort(lambda: holders("a", 900), named.append)
    freeing = []
    for second in range(4):
        rule.step(LIMIT, LIMIT, second)
        freeing.append(rule.is_freeing(second))
    assert freeing == [True, True, False, False]
    assert set(named) == set(rule.refused) == {"a"}
    rule.step(0, LIMIT, 10.0)
    assert not rule.refused
