"""Simulates good and bad hosts behind the load balancer, with fixed seeds."""

from dataclasses import replace
from statistics import mean

import pytest

from smartgw.routing.host_score import HostFault, HostScore
from tests.support.balancer_simulation import APP, Host, Simulation, Visitors

GOOD = Host()
FAULTS = {
    "errors": Host(errors=1),
    "half errors": Host(errors=0.5),
    "truncates": Host(truncates=True),
    "slow": Host(delay=2),
    "hangs": Host(delay=40),
}
each_fault = pytest.mark.parametrize("bad", FAULTS.values(), ids=FAULTS)


@each_fault
@pytest.mark.parametrize("clients", [1, 200])
@pytest.mark.parametrize(("hosts", "workers"), [(2, 1), (2, 2), (5, 1)])
def test_a_bad_host_spoils_few_requests(bad: Host, clients: int, hosts: int, workers: int) -> None:
    fleet = [bad, *[GOOD] * (hosts - 1)]
    assert Simulation(fleet, Visitors(10, clients), workers=workers).spoiled(5) <= 0.01
    light = Simulation(fleet, Visitors(1, clients), workers=workers, seconds=300)
    assert light.spoiled(5) <= 0.08


@each_fault
@pytest.mark.parametrize("workers", [2, 8])
def test_workers_notice_a_bad_host_together_under_light_traffic(bad: Host, workers: int) -> None:
    runs = [
        Simulation([bad, GOOD], Visitors(1, 8), workers=workers, seconds=45, seed=seed)
        for seed in range(20)
    ]
    assert mean(run.spoiled(5) for run in runs) <= 0.08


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


def test_a_client_with_a_broken_url_hides_neither_a_fault_nor_its_repair() -> None:
    crawler = Visitors(30, clients=1, is_broken=True)
    run = Simulation([Host(errors=1, end=100), GOOD], Visitors(10), crawler, seconds=180)
    assert run.share(0, 5, 100) < 0.02
    assert run.share(0, 160) > 0.4
    assert run.warned_about == {0}


def test_a_few_canceled_requests_do_not_end_a_session() -> None:
    score = HostScore()
    for now in range(0, 30, 3):
        score.abandoned(1.5, "10.0.0.1", now)
    assert not score.divert_session(HostScore(), "10.0.0.1", is_read=True, now=30)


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


@pytest.mark.parametrize(
    "others",
    [
        Visitors(0.2, is_broken=True),
        Visitors(3, is_broken=True),
        Visitors(30, is_broken=True, clients=1),
        Visitors(30, is_broken=True, clients=1, session=0),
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


@pytest.mark.parametrize("first", [GOOD, Host(delay=2), Host(delay=0.4), Host(errors=0.5)])
def test_hosts_at_70_percent_of_their_capacity_do_not_oscillate(first: Host) -> None:
    run = Simulation([replace(first, threads=4), Host(threads=4)], Visitors(112), seconds=60)
    # The good host can serve only 80 of the 112 requests each second.
    expected = 0.5 if first is GOOD else 32 / 112
    for start in range(10, 60, 5):
        assert run.share(0, start, start + 5) == pytest.approx(expected, abs=0.1)
    assert mean(visit.seconds for visit in run.between(10)) < 2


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
        (FAULTS["errors"],) * 2,
    ],
)
def test_sessions_stay_otherwise(fleet: tuple[Host, Host]) -> None:
    assert Simulation(fleet, Visitors(5, session=0), Visitors(5, session=1)).share(0, 0) == 1


@pytest.mark.parametrize("name", ["half errors", "slow"])
def test_new_sessions_avoid_a_host_that_old_ones_stay_on(name: str) -> None:
    assert Simulation([FAULTS[name], GOOD], Visitors(2), Visitors(5, session=0)).share(0, 5) < 0.05


def test_one_client_cannot_end_the_sessions_of_others() -> None:
    attacker = Visitors(5, clients=1, is_broken=True, session=0)
    run = Simulation([GOOD, GOOD], Visitors(0.05, session=0), attacker, seconds=600)
    assert run.share(0, 0) == 1


def test_a_lasting_fault_is_reported_under_light_traffic_and_then_forgotten() -> None:
    run = Simulation([FAULTS["truncates"], GOOD], Visitors(0.2), seconds=300)
    bad, good = (host.score_for(APP) for host in run.workers[0])
    assert bad.fault is HostFault.TRUNCATED
    assert (bad.avoided_for(300) or 0) > 100
    assert good.avoided_for(300) is None
    assert bad.avoided_for(900) is None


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


def test_a_page_that_is_slow_at_one_host_is_slow_at_the_other() -> None:
    first, second = HostScore(), HostScore()
    first.reference, second.reference = second.own, first.own
    for now in range(5):
        first.responded(0.6, f"10.0.0.{now}", now)
    second.responded(0.6, "10.0.0.9", 5)
    assert second.by_client


def test_a_host_that_gets_mostly_long_polls_is_not_named() -> None:
    score = HostScore()
    for now in range(0, 200, 20):
        score.divert(HostScore(), "10.0.0.1", is_read=True, now=now)
        score.responded(0.01, "10.0.0.1", now)
        score.responded(20, "10.0.0.1", now + 20)
        assert score.avoided_for(now + 20) is None


def test_one_stall_does_not_keep_traffic_away() -> None:
    score = HostScore()
    for number in range(200):
        score.responded(1.0, f"10.0.0.{number}", now=0.0)
    assert len(score.by_client) <= 16
    assert not score.divert(HostScore(), "10.0.1.1", is_read=True, now=0.1)
    score.responded(0.01, "10.0.1.1", now=1e9)
    assert not score.by_client
