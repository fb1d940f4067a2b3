"""Tests weighted power-of-two-choices load balancing with a seeded random generator."""

from collections import Counter, deque
from collections.abc import Sequence
from itertools import accumulate
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.proxy.load_balancer import pick
from smartgw.routing.host_score import HostFault
from tests.support.routing.balancer_simulation import APP, Candidate


def failing_host(name: int, app: str = APP) -> Candidate:
    """Return a host that has failed an app's requests for the last ten seconds."""
    host = Candidate(name)
    for second in range(-10, 0):
        host.score_for(app).record(HostFault.ERRORS, 0.0, f"10.0.0.{-second}", second)
    return host


def make_hosts(*weights: int) -> list[Candidate]:
    """Return hosts with the given weights."""
    return [Candidate(name, weight) for name, weight in enumerate(weights)]


def shares_under_load(
    hosts: Sequence[Candidate], concurrency: int, rounds: int = 20_000
) -> list[float]:
    """Distribute requests at a fixed concurrency and return each host's share."""
    random = Random(7)
    running: deque[Candidate] = deque()
    served: Counter[int] = Counter()
    weights = [host.weight for host in hosts]
    sums = tuple(accumulate(weights)) if len(set(weights)) > 1 else ()
    for _ in range(rounds):
        selected = pick(hosts, lambda host: host, random.random, APP, sums)
        assert selected is not None
        selected.outstanding += 1
        served[selected.name] += 1
        running.append(selected)
        if len(running) >= concurrency:
            running.rotate(random.randrange(concurrency))
            running.popleft().outstanding -= 1
    return [served[host.name] / rounds for host in hosts]


@pytest.mark.parametrize("concurrency", [1, 2, 8, 64, 400])
@pytest.mark.parametrize(
    "weights",
    [
        (1, 1),
        (100, 300),
        (100,) * 10,
        (100,) * 5 + (200,) * 5,
        (10, *[100] * 9),
        (1000, *[100] * 9),
    ],
)
def test_shares_follow_weights(weights: tuple[int, ...], concurrency: int) -> None:
    """Requests are distributed by weight at any concurrency."""
    found = shares_under_load(make_hosts(*weights), concurrency)
    for weight, share in zip(weights, found, strict=True):
        expected = weight / sum(weights)
        assert share == pytest.approx(expected, rel=0.35, abs=0.01)


def test_light_host_gets_its_share() -> None:
    """A host of weight 1 next to one of weight 1000 gets about 0.1%."""
    for concurrency in (1, 10, 200):
        light, _ = shares_under_load(make_hosts(1, 1000), concurrency, 60_000)
        assert 0.0003 < light < 0.004


def picked(hosts: Sequence[Candidate], times: int = 200) -> set[int]:
    """Return the names of the hosts that are chosen at least once."""
    random = Random(3)
    sums = tuple(accumulate(host.weight for host in hosts))
    found = (pick(hosts, lambda host: host, random.random, APP, sums) for _ in range(times))
    return {selected.name for selected in found if selected is not None}


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (Candidate(0), Candidate(1), {0, 1}),
        (Candidate(0, outstanding=3), Candidate(1, outstanding=3), {0, 1}),
        (Candidate(0, outstanding=1), Candidate(1), {1}),
        (Candidate(0, outstanding=4), Candidate(1, outstanding=5), {0}),
        (Candidate(0, 300, 5), Candidate(1, 100, 2), {0}),
        (Candidate(0, 300, 9), Candidate(1, 100, 2), {1}),
        (Candidate(0, 1000, 900), Candidate(1, 1, 0), {0}),
        (Candidate(0, 1000, 1100), Candidate(1, 1, 0), {1}),
        (Candidate(0, 1000, 5), Candidate(1, 1, 1), {0}),
        (Candidate(0, suspect=True), Candidate(1, outstanding=1000), {1}),
        (Candidate(0, 1000, suspect=True), Candidate(1, 1, 9), {1}),
        (Candidate(0, suspect=True), Candidate(1, outstanding=1, suspect=True), {0}),
    ],
)
def test_choice_between_two_hosts(first: Candidate, second: Candidate, expected: set[int]) -> None:
    """The lower load per weight wins, and suspect hosts come last."""
    assert picked([first, second]) == expected


def test_zero_or_one_host() -> None:
    """An empty list yields no host, and a single host is chosen even if suspect."""
    assert pick([], lambda host: host, Random(1).random, APP) is None
    assert picked([Candidate(7)]) == {7}
    assert picked([Candidate(7, suspect=True)]) == {7}


def test_suspects_get_nothing_while_others_live() -> None:
    """A host that refuses connections is chosen only as a last resort."""
    hosts = [Candidate(name, suspect=name != 13) for name in range(50)]
    assert picked(hosts) == {13}
    hosts = [Candidate(name, suspect=name % 2 == 0, outstanding=name % 2) for name in range(10)]
    assert picked(hosts, 1000) == {1, 3, 5, 7, 9}
    assert picked([Candidate(name, suspect=True) for name in range(5)], 1000) == set(range(5))


def draw_traffic(idle: Candidate, rounds: int = 4_000, concurrency: int = 20) -> float:
    """Return the traffic share of a host that responds instantly next to a slow host."""
    random = Random(11)
    healthy, served = Candidate(1), 0
    for _ in range(rounds):
        selected = pick([idle, healthy], lambda host: host, random.random, APP)
        assert selected is not None
        if selected is idle:
            served += 1
        else:
            healthy.outstanding = min(concurrency, healthy.outstanding + 1)
    return served / rounds


def test_fast_failing_host_does_not_attract_traffic() -> None:
    """A host that always fails looks idle but is not preferred."""
    assert draw_traffic(Candidate(0)) > 0.9
    assert draw_traffic(failing_host(0)) < 0.005


def test_failures_are_tracked_per_app() -> None:
    """Failures are tracked per app."""
    assert draw_traffic(failing_host(0, "blog")) > 0.9


def test_hosts_are_equal_when_all_fail() -> None:
    """An app that fails on every host is balanced normally."""
    first, other = failing_host(0), failing_host(1)
    assert picked([first, other]) == {0, 1}
    first.outstanding = 3
    assert picked([first, other]) == {1}


@pytest.mark.parametrize("count", [3, 4, 8])
@pytest.mark.parametrize("avoid_bad_hosts", [True, False])
def test_no_request_queues_next_to_an_idle_host_of_a_few(count: int, avoid_bad_hosts: bool) -> None:
    draw = Random(2).random
    for _ in range(50):
        hosts = make_hosts(*[100] * count)
        for _ in hosts:
            chosen = pick(hosts, lambda host: host, draw, APP, avoid_bad_hosts=avoid_bad_hosts)
            assert chosen is not None
            chosen.outstanding += 1
        assert [host.outstanding for host in hosts] == [1] * count


def test_an_idle_host_that_fails_or_is_suspect_takes_nothing_from_busy_ones() -> None:
    busy = [Candidate(name, outstanding=5) for name in (2, 3, 4)]
    assert picked([failing_host(0), Candidate(1, suspect=True), *busy]) == {2, 3, 4}


def timed_host(name: int, *, usual: float, latest: float) -> Candidate:
    """Return a host whose responses used to take `usual` seconds, and now take `latest`."""
    host = Candidate(name)
    for second, seconds in enumerate([usual] * 20 + [latest] * 20, start=-40):
        host.score_for(APP).record(None, seconds, f"10.0.0.{-second}", second)
    return host


@pytest.mark.parametrize("others", [1, 4])
@pytest.mark.parametrize(("outstanding", "expected"), [(3, 0), (4, 1)])
def test_a_queue_outweighs_slowness(others: int, outstanding: int, expected: float) -> None:
    hosts = [timed_host(0, usual=0.05, latest=2)]
    hosts += [Candidate(name + 1, outstanding=outstanding) for name in range(others)]
    draw = Random(4).random
    slow = [pick(hosts, lambda host: host, draw, APP) is hosts[0] for _ in range(200)]
    assert sum(slow) / len(slow) == pytest.approx(expected, abs=0.02)


def test_a_warm_host_relieves_cold_ones_although_it_is_far_quicker() -> None:
    cold = [timed_host(name, usual=3, latest=3) for name in (1, 2, 3)]
    for host in cold:
        host.outstanding = 2
    assert picked([timed_host(0, usual=0.1, latest=0.1), *cold]) == {0}


def test_only_two_hosts_are_inspected() -> None:
    """A choice among 10,000 hosts inspects only two."""
    hosts = make_hosts(*[100] * 10_000)
    inspected: list[int] = []

    def inspect(host: Candidate) -> Candidate:
        inspected.append(host.name)
        return host

    sums = tuple(accumulate(host.weight for host in hosts))
    assert pick(hosts, inspect, Random(5).random, APP, sums) is not None
    assert len(inspected) == len(set(inspected)) == 2


FAKE_HOSTS = st.builds(
    Candidate, st.integers(0, 9), st.integers(1, 1000), st.integers(0, 5), st.booleans()
)
DRAWS = st.floats(0, 1, exclude_max=True) | st.sampled_from([0.0, 1 - 2**-53])


@given(st.lists(FAKE_HOSTS, min_size=1, max_size=8), st.lists(DRAWS, min_size=8, max_size=8))
def test_suspect_is_chosen_only_as_a_last_resort(
    hosts: list[Candidate], draws: list[float]
) -> None:
    """Suspect is chosen only as a last resort."""
    selected = pick(hosts, lambda host: host, iter(draws).__next__, APP)
    assert selected is not None
    assert any(selected is host for host in hosts)
    assert not selected.suspect or all(host.suspect for host in hosts)


@given(st.lists(st.integers(1, 1000), min_size=2, max_size=20), DRAWS, DRAWS, st.booleans())
def test_two_different_hosts_are_compared(
    weights: list[int], first: float, second: float, by_weight: bool
) -> None:
    """A busy host is never compared with itself."""
    hosts = make_hosts(*weights)
    inspected: list[int] = []

    def inspect(host: Candidate) -> Candidate:
        inspected.append(host.name)
        return host

    shares = tuple(accumulate(weights)) if by_weight else ()
    pick(hosts, inspect, iter([first, second]).__next__, APP, shares)
    assert len(set(inspected)) == 2
