"""Simulates good and bad hosts behind the load balancer, with fixed seeds."""

import math
from dataclasses import replace
from functools import partial
from statistics import mean

import pytest

from smartgw.proxy.load_balancer import pick_for_session
from smartgw.routing.host_score import HostFault, HostScore
from tests.support.routing.balancer_search import how_much_worse, random_scenario
from tests.support.routing.balancer_simulation import APP, Candidate, Host, Simulation, Visitors

GOOD = Host()
FAULTS = {
    "errors": Host(errors=1),
    "half errors": Host(errors=0.5),
    "rejects": Host(rejects=1),
    "truncates": Host(truncates=True),
    "slow": Host(delay=2),
    "hangs": Host(delay=40),
}
each_fault = pytest.mark.parametrize("bad", FAULTS.values(), ids=FAULTS)
extended = partial(pytest.param, marks=pytest.mark.extended)


@each_fault
@pytest.mark.parametrize("clients", [1, 200])
@pytest.mark.parametrize(("hosts", "workers"), [(2, 1), extended(2, 2), extended(5, 1)])
def test_a_bad_host_spoils_few_requests(bad: Host, clients: int, hosts: int, workers: int) -> None:
    fleet = [bad, *[GOOD] * (hosts - 1)]
    assert Simulation(fleet, Visitors(10, clients), workers=workers).spoiled(5) <= 0.01
    light = Simulation(fleet, Visitors(1, clients), workers=workers, seconds=300)
    assert light.spoiled(5) <= 0.08


@pytest.mark.extended
@each_fault
@pytest.mark.parametrize("workers", [2, 8])
def test_workers_notice_a_bad_host_together_under_light_traffic(bad: Host, workers: int) -> None:
    runs = [
        Simulation([bad, GOOD], Visitors(1, 8), workers=workers, seed=seed) for seed in range(10)
    ]
    assert mean(run.spoiled(5) for run in runs) <= 0.08


@pytest.mark.extended
@pytest.mark.parametrize("rate", [2, 50])
def test_workers_do_not_add_up_their_occasional_failures(rate: float) -> None:
    flaky = Host(errors=0.02, start=-60)
    run = Simulation([flaky, flaky], Visitors(rate), workers=16, seconds=3000 / rate)
    assert run.share(0, 0) == pytest.approx(0.5, abs=0.1)
    assert mean(visit.met_suspicion for visit in run.between(0)) < 0.05
    assert not run.warned_about


@pytest.mark.parametrize("count", [2, 4])
def test_bad_hosts_do_not_cover_for_each_other(count: int) -> None:
    fleet = [FAULTS["errors"]] * count + [GOOD] * (5 - count)
    assert Simulation(fleet, Visitors(10)).spoiled(5) <= 0.005 * count


@pytest.mark.extended
def test_a_client_with_a_broken_url_hides_neither_a_fault_nor_its_repair() -> None:
    crawler = Visitors(30, clients=1, errors=1)
    run = Simulation([Host(errors=1, end=100), GOOD], Visitors(10), crawler, seconds=180)
    assert run.share(0, 5, 100) < 0.02
    assert run.share(0, 160) > 0.4
    assert run.warned_about == {0}


@pytest.mark.extended
def test_a_busy_client_does_not_wear_down_the_evidence_of_a_few_others() -> None:
    crawler = Visitors(30, clients=1, rejects=1)
    run = Simulation([FAULTS["rejects"], GOOD], Visitors(10, clients=3), crawler)
    assert run.spoiled(5) < 0.15


def test_a_host_is_not_compared_forever_with_one_that_has_left() -> None:
    host, gone = HostScore(), HostScore()
    for client in map(str, range(16)):
        gone.record(None, 0.01, client, 0)
        host.record(HostFault.REJECTIONS, 0.01, client, 0)
    host.avoid(gone, "0", 0, is_read=True)
    host.reconsider(60)
    assert host.is_reported(60)
    for client in map(str, range(16)):
        host.record(HostFault.REJECTIONS, 0.01, client, 150)
    host.reconsider(150)
    assert not host.is_reported(150)


def test_a_host_that_fails_only_writes_is_avoided() -> None:
    assert Simulation([Host(fails_writes=True), GOOD], Visitors(10)).spoiled(5) <= 0.03


def test_a_failing_host_is_avoided_although_the_app_is_slow() -> None:
    run = Simulation([Host(errors=1, start=-60), GOOD], Visitors(10, seconds=4))
    assert run.share(0, -55) < 0.06


@each_fault
def test_hosts_that_fail_alike_stay_in_use(bad: Host) -> None:
    run = Simulation([replace(bad, end=120)] * 2, Visitors(10), seconds=150)
    assert run.share(0, 0, 120) == pytest.approx(0.5, abs=0.1)
    assert run.spoiled(120) == 0
    assert not run.warned_about


@pytest.mark.extended
@each_fault
@pytest.mark.parametrize("visitors", [Visitors(1), Visitors(10), Visitors(2, writes=1)])
def test_a_repaired_host_has_its_share_within_a_minute(bad: Host, visitors: Visitors) -> None:
    run = Simulation([replace(bad, end=50), GOOD], visitors, seconds=140)
    assert run.share(0, 20, 50) < 0.2
    assert run.share(0, 110) > 0.35


def test_trials_are_reads() -> None:
    run = Simulation([FAULTS["errors"], GOOD], Visitors(2), seconds=900)
    trials = [visit for visit in run.between(20) if visit.host == 0]
    assert len(trials) >= 20
    assert all(trial.is_read for trial in trials)


@pytest.mark.extended
@pytest.mark.parametrize(
    "others",
    [
        Visitors(0.2, errors=1),
        Visitors(3, errors=1),
        Visitors(30, errors=1, clients=1),
        Visitors(30, errors=1, clients=1, session=0),
        Visitors(0.2, seconds=2),
        Visitors(3, seconds=2),
        Visitors(1, body_seconds=20),
    ],
)
def test_other_traffic_does_not_shift_visitors_between_equal_hosts(others: Visitors) -> None:
    # A rare page needs a long run, in which it also hits one host twice in a row by chance.
    run = Simulation([GOOD, GOOD], Visitors(10), others, seconds=max(300, 300 / others.rate))
    assert run.share(0, 0) == pytest.approx(0.5, abs=0.1)
    assert mean(visit.met_suspicion for visit in run.between(0)) < 0.01


@pytest.mark.extended
@pytest.mark.parametrize("first", [GOOD, Host(delay=2), Host(delay=0.4), Host(errors=0.5)])
def test_hosts_at_70_percent_of_their_capacity_do_not_oscillate(first: Host) -> None:
    run = Simulation([replace(first, threads=4), Host(threads=4)], Visitors(112), seconds=60)
    # The good host can serve only 80 of the 112 requests each second.
    expected = 0.5 if first is GOOD else 32 / 112
    for start in range(10, 60, 5):
        assert run.share(0, start, start + 5) == pytest.approx(expected, abs=0.1)
    assert mean(visit.seconds for visit in run.between(10)) < 2


@pytest.mark.extended
def test_busy_hosts_settle_after_a_failure() -> None:
    fleet = [Host(errors=1, end=10, threads=4), Host(threads=4)]
    run = Simulation(fleet, Visitors(112), seconds=40)
    for start in range(20, 40, 2):
        assert run.share(0, start, start + 2) == pytest.approx(0.5, abs=0.1)


def test_sessions_leave_a_host_that_has_failed_everybody_for_ten_seconds() -> None:
    run = Simulation([FAULTS["errors"], GOOD], Visitors(5, session=0))
    assert run.share(0, 0, 10) == 1
    assert run.share(0, 12) < 0.01


@pytest.mark.parametrize(
    "fleet",
    [
        (FAULTS["errors"], Host(errors=0.9)),
        (FAULTS["half errors"], GOOD),
        (FAULTS["slow"], GOOD),
        (FAULTS["rejects"], GOOD),
        (FAULTS["errors"],) * 2,
    ],
)
def test_sessions_stay_otherwise(fleet: tuple[Host, Host]) -> None:
    assert Simulation(fleet, Visitors(5, session=0), Visitors(5, session=1)).share(0, 0) == 1


@pytest.mark.parametrize("name", ["half errors", "slow"])
def test_new_sessions_avoid_a_host_that_old_ones_stay_on(name: str) -> None:
    assert Simulation([FAULTS[name], GOOD], Visitors(2), Visitors(5, session=0)).share(0, 5) < 0.05


def test_one_client_cannot_end_the_sessions_of_others() -> None:
    attacker = Visitors(5, clients=1, errors=1, session=0)
    run = Simulation([GOOD, GOOD], Visitors(0.05, session=0), attacker, seconds=600)
    assert run.share(0, 0) == 1


@pytest.mark.extended
@pytest.mark.parametrize("clients", [1, 3])
@pytest.mark.parametrize("seed", range(5))
def test_clients_with_slow_requests_raise_no_warning(clients: int, seed: int) -> None:
    pages = Visitors(4, clients, seconds=0.003)
    searches = Visitors(2, clients, seconds=0.7, shares_addresses=clients == 1)
    polls = replace(searches, rate=0.1, seconds=7)
    assert not Simulation([GOOD, GOOD], pages, searches, polls, seconds=200, seed=seed).warned_about


@each_fault
def test_only_the_bad_host_raises_a_warning(bad: Host) -> None:
    assert Simulation([bad, GOOD], Visitors(1, clients=8)).warned_about == {0}


def test_a_few_canceled_requests_do_not_end_a_session() -> None:
    host = Candidate(0)
    for now in range(0, 30, 3):
        host.score_for(APP).record(HostFault.ABANDONED, 1.5, "10.0.0.1", now)
    assert pick_for_session(host, Candidate(1), APP, "10.0.0.1", now=30, is_read=True) is host


def test_a_lasting_fault_is_reported_under_light_traffic_and_then_forgotten() -> None:
    run = Simulation([FAULTS["truncates"], GOOD], Visitors(0.2), seconds=300)
    bad, good = (host.score_for(APP) for host in run.workers[0])
    assert bad.fault is HostFault.TRUNCATED
    assert run.warned_about == {0}
    assert bad.is_reported(300)
    assert not good.is_reported(300)
    assert not bad.is_reported(900)


def test_one_stall_does_not_keep_traffic_away() -> None:
    score, other = HostScore(), HostScore()
    score.rival = other.evidence
    for number in range(200):
        score.record(None, 0.01, f"10.0.0.{number}", now=number / 10)
    for number in range(200):
        score.record(None, 1.0, f"10.0.0.{number}", now=21.0)
    assert score.is_avoided
    assert len(score.evidence.votes) <= 16
    assert score.is_trial_due(other, "10.0.1.1", now=21.1)
    score.begin_trial("10.0.1.1", now=21.1)
    assert not score.is_trial_due(other, "10.0.1.2", now=21.15)
    score.record(None, 0.01, "10.0.1.1", now=21.2)
    for _ in range(10):
        score.avoid(other, "10.0.1.2", now=21.3, is_read=True)
        assert score.is_trial_due(other, "10.0.1.2", now=21.3)
        score.begin_trial("10.0.1.2", now=21.3)


# ---- a quick answer proves nothing ----

PAGES = {
    "slow pages": (Visitors(10, seconds=0.8),),
    "some slow pages": (Visitors(8), Visitors(2, seconds=0.8)),
}


@pytest.mark.extended
@pytest.mark.parametrize("traffic", PAGES.values(), ids=PAGES)
@pytest.mark.parametrize("joins", [-60, 0])
def test_a_host_that_rejects_requests_at_once_is_avoided_and_named(
    traffic: tuple[Visitors, ...], joins: float
) -> None:
    run = Simulation([Host(rejects=1, joins=joins), GOOD], *traffic)
    assert run.share(0, 5) <= 0.01
    assert run.warned_about == {0}


@pytest.mark.extended
@pytest.mark.parametrize("traffic", PAGES.values(), ids=PAGES)
@pytest.mark.parametrize("good_hosts", [1, 4])
def test_a_placeholder_makes_no_other_host_look_slow(
    traffic: tuple[Visitors, ...], good_hosts: int
) -> None:
    fleet = [Host(is_placeholder=True), *[GOOD] * good_hosts]
    run, plain = (Simulation(fleet, *traffic, is_plain=each) for each in (False, True))
    assert run.share(0, 5) <= plain.share(0, 5) + 0.04
    assert not run.warned_about


def test_a_cold_host_warms_up() -> None:
    run = Simulation([Host(cold=40, joins=0), GOOD], Visitors(10))
    assert run.share(0, 60) > 0.4
    assert not run.warned_about


def test_a_host_that_was_only_quick_while_it_served_a_placeholder_is_not_slow() -> None:
    run = Simulation([Host(is_placeholder=True, start=-60, end=0), GOOD], Visitors(10, seconds=0.8))
    assert run.share(0, 10) > 0.4


def test_a_host_that_hangs_from_its_start_is_avoided() -> None:
    assert Simulation([Host(delay=40, joins=0), GOOD], Visitors(10)).share(0, 30) < 0.01


# ---- one client has one vote ----


@pytest.mark.extended
@pytest.mark.parametrize("bad", [FAULTS["errors"], FAULTS["rejects"]], ids=["500", "404"])
@pytest.mark.parametrize(
    "others",
    [
        Visitors(2, clients=1, errors=1),
        Visitors(20, clients=1, errors=0.5),
        Visitors(20, clients=1, rejects=0.5, session=1),
        Visitors(20, clients=1, seconds=7, session=1),
        Visitors(2.5, rejects=1),
    ],
    ids=["polls", "alternates", "aims at the good host", "polls slowly", "many 404s"],
)
def test_other_traffic_sends_no_visitors_back_to_a_bad_host(bad: Host, others: Visitors) -> None:
    run = Simulation([bad, GOOD], Visitors(10), others)
    assert run.spoiled(5) <= 0.01
    assert run.warned_about == {0}


@pytest.mark.extended
@pytest.mark.parametrize("clients", [1, 40])
@pytest.mark.parametrize("errors", [0.75, 1])
def test_one_client_cannot_get_a_healthy_host_named(clients: int, errors: float) -> None:
    attacker = Visitors(25, clients=1, errors=errors, seconds=0.002, session=0)
    run = Simulation([GOOD, GOOD], Visitors(1.5, clients), attacker, seconds=200)
    assert run.share(0, 0) == pytest.approx(0.5, abs=0.1)
    assert not run.warned_about


def test_the_addresses_of_one_ipv6_network_share_a_vote() -> None:
    score = HostScore()
    for number in range(50):
        score.record(HostFault.ERRORS, 0.0, f"2001:db8:1:{number:x}::1", now=number)
    assert not score.is_worse_than(HostScore(), "192.0.2.1")
    assert score.is_worse_than(HostScore(), "2001:db8:1::2")


# ---- never worse than least-loaded balancing ----

BUSY = Host(threads=4)


@pytest.mark.extended
@pytest.mark.parametrize(
    "traffic",
    [
        (Visitors(112),),
        (Visitors(112), Visitors(28, rejects=1)),
        (Visitors(112), Visitors(28, errors=1)),
        (Visitors(90), Visitors(0.5, seconds=2)),
    ],
    ids=["alone", "404s", "500s", "a rare slow page"],
)
def test_equal_busy_hosts_are_no_slower(traffic: tuple[Visitors, ...]) -> None:
    run, plain = (Simulation([BUSY] * 2, *traffic, is_plain=each) for each in (False, True))
    assert run.p99(5) <= 1.25 * plain.p99(5)
    assert not run.warned_about


@pytest.mark.extended
@pytest.mark.parametrize(
    ("bad", "rate"),
    [
        (Host(delay=2, threads=4), 112),
        (Host(errors=0.5, threads=4), 112),
        (Host(errors=1), 112),
        (Host(delay=2, joins=0), 10),
    ],
    ids=["slow", "half errors", "errors", "slow from its start"],
)
def test_a_bad_host_does_no_more_harm_if_it_cannot_be_avoided(bad: Host, rate: float) -> None:
    run, plain = (Simulation([bad, BUSY], Visitors(rate), is_plain=each) for each in (False, True))
    for limit in (1.5, 9.0):  # the good host's queue alone takes about a second with either
        assert run.spoiled(5, limit) <= plain.spoiled(5, limit) + 0.02


def test_a_slow_host_is_not_given_up_for_one_that_fails() -> None:
    fleet = [FAULTS["slow"], FAULTS["half errors"]]
    run, plain = (Simulation(fleet, Visitors(10), is_plain=each) for each in (False, True))
    assert run.spoiled(5, limit=9) <= plain.spoiled(5, limit=9) + 0.02


def joining(warm: int, cold: int, *, threads: int, requests: int) -> list[Host]:
    return [Host(threads=threads)] * warm + [Host(threads=threads, cold=requests, joins=0)] * cold


def reloading(*requests: int, threads: int) -> list[Host]:
    return [Host(threads=threads, cold=each, start=31 * n) for n, each in enumerate(requests)]


COLD_STARTS = {
    "three join one": (joining(1, 3, threads=4, requests=200), Visitors(14, 30, seconds=0.16), 45),
    "single threads": (joining(1, 3, threads=1, requests=40), Visitors(6, 30, seconds=0.1), 60),
    "two join at 88%": (joining(2, 2, threads=2, requests=200), Visitors(70), 30),
    "two reload": (reloading(24, 40, threads=6), Visitors(16, 30, seconds=0.16), 55),
    "three reload": (reloading(100, 100, 100, threads=4), Visitors(60), 80),
}


@pytest.mark.extended
@pytest.mark.parametrize(("fleet", "visitors", "seconds"), COLD_STARTS.values(), ids=COLD_STARTS)
def test_scaling_out_and_rolling_reloads_are_no_worse_than_without_avoidance(
    fleet: list[Host], visitors: Visitors, seconds: float
) -> None:
    on, off = (
        [
            Simulation(fleet, visitors, seconds=seconds, seed=seed, avoid_bad_hosts=avoids)
            for seed in range(3)
        ]
        for avoids in (True, False)
    )
    for limit in (1.0, math.inf):
        spoiled_without = mean(run.spoiled(0, limit) for run in off)
        assert mean(run.spoiled(0, limit) for run in on) <= spoiled_without + 0.01
    assert mean(run.p99(0) for run in on) <= 1.2 * mean(run.p99(0) for run in off)


def test_a_slow_host_keeps_a_small_share_although_the_other_has_no_queue() -> None:
    run = Simulation([FAULTS["slow"], GOOD], Visitors(40, seconds=0.002))
    assert 0.004 <= run.share(0, 20) <= 0.01


@pytest.mark.parametrize("name", ["slow", "errors"])
@pytest.mark.parametrize("seed", range(5))
def test_two_percent_or_fewer_suffer_at_ten_requests_per_second(name: str, seed: int) -> None:
    """This is the README's figure, with the traffic of `./run bench degraded`."""
    visitors = Visitors(10, clients=8, seconds=0.07, body_seconds=0)
    assert Simulation([FAULTS[name], GOOD], visitors, seconds=45, seed=seed).spoiled(5) <= 0.02


KNOWN_WORSE = {26}
"""Hosts at their capacity; see "What avoidance cannot do" in docs/apps/load-balancing.md."""


@pytest.mark.parametrize(
    "count", [extended(5), pytest.param(100, marks=[pytest.mark.slow, pytest.mark.search])]
)
def test_random_fleets_do_no_worse(count: int) -> None:
    results = {number: how_much_worse(random_scenario(number)) for number in range(count)}
    worse = {number: result for number, result in results.items() if result}
    assert worse.keys() <= KNOWN_WORSE, worse
