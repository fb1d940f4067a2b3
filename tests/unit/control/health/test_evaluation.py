"""Tests how findings become problems, and how problems are ordered and tracked."""

import pytest

from smartgw.base.telemetry.problem import MAX_PROBLEMS, PartFault, Subject, SubjectKind
from smartgw.control.health.capacity import Rising
from smartgw.control.health.events import EventKind, EventLog
from smartgw.control.health.history import RESOLVED_SECONDS, ProblemHistory, judge
from smartgw.control.health.problems import APP_SLOW
from smartgw.features.hosts.problems import HOSTS_UNREACHABLE
from smartgw.state.problems import DISK_FULL
from tests.support.problems.samples import BUS, DOWN, LIMITED, SHOP, SLOW, STATE
from tests.support.reported_errors import GATEWAY

SLOW_APP = PartFault(
    APP_SLOW,
    {"app": "shop", "now": "1 s", "usual": "1 ms", "where": "", "next": ""},
    SHOP,
)
LOST = PartFault(
    HOSTS_UNREACHABLE,
    {
        "lost": 1,
        "all": 2,
        "cluster": "east",
        "hosts": "shop-2",
        "why": "timeout",
        "effect": "",
        "at": "",
        "next": "",
    },
    Subject(SubjectKind.CLUSTER, "east"),
    apps={SHOP.name},
)


@pytest.mark.parametrize(
    ("faults", "left"),
    [
        ([], []),
        ([STATE], ["state_down"]),
        # A single cause produces a single problem.
        ([STATE, BUS], ["nats_down"]),
        ([SLOW_APP, SLOW], ["gateway_overloaded"]),
        ([SLOW_APP, LOST], ["hosts_unreachable"]),
        # Unrelated problems are all reported.
        ([LIMITED, LOST], ["hosts_unreachable", "clients_rate_limited"]),
        # The most urgent comes first.
        ([LIMITED, SLOW, BUS], ["nats_down", "gateway_overloaded", "clients_rate_limited"]),
        ([BUS, BUS], ["nats_down"]),
        # At equal severity, problems affecting all apps come first.
        ([DOWN, BUS], ["nats_down", "app_down"]),
    ],
)
def test_one_cause_is_one_problem(faults: list[PartFault], left: list[str]) -> None:
    """17.2, 17.3: consequences are folded into their cause."""
    assert [problem.id for problem in judge(faults, GATEWAY)] == left


def test_a_problem_says_cause_effect_and_next_step() -> None:
    """17.1: a problem has a message with numbers, the client impact and a next step."""
    (problem,) = judge([BUS], GATEWAY)
    assert problem.message == "NATS is down: no connection to a:1 (refused)."
    assert problem.effect == (
        "43 known hosts keep serving traffic. New hosts and changes must wait for NATS."
    )
    assert problem.next == "On the NATS machines: systemctl status nats-server"


def test_thousands_of_faults_hold_nobody_up() -> None:
    """17.2: the most urgent are reported, even if they quote invalid text."""
    hosts = [Subject(SubjectKind.HOST, f"h{number:05}") for number in range(10_000)]
    facts = {"disk": "", "why": "caf\udce9\x1b"}
    faults = [PartFault(DISK_FULL, facts, host) for host in hosts]
    first, second, *others = judge([*faults, BUS], GATEWAY)
    assert (first.id, second.subject) == ("nats_down", hosts[0])
    assert len(others) == MAX_PROBLEMS - 2
    assert r"caf\udce9\x1b" in second.message


def test_a_problem_that_comes_and_goes_stays_one() -> None:
    """17.4: a resolved problem is listed for 10 minutes and counts recurrences."""
    history, present = ProblemHistory(), judge([BUS], GATEWAY)
    for now, changes in ((99.0, [0, 0]), (99.5, [0, 0]), (100.0, [0, 0]), (101.0, [1, 0])):
        # A single check is not enough.
        found = history.follow(() if now == 99.5 else present, now)
        assert [len(some) for some in found] == changes
    assert [len(some) for some in history.follow(present, 102.0)] == [0, 0]
    assert [len(some) for some in history.follow((), 110.0)] == [0, 1]
    (course,) = history.courses
    assert (course.since, course.ended, course.times) == (100.0, 110.0, 1)
    history.follow(present, 120.0)
    history.follow(present, 121.0)
    (course,) = history.courses
    assert (course.since, course.ended, course.times) == (120.0, None, 2)
    history.follow((), 130.0)
    history.follow((), 130.0 + RESOLVED_SECONDS - 1)
    assert len(history.courses) == 1
    history.follow((), 130.0 + RESOLVED_SECONDS)
    assert history.courses == ()


def test_what_a_counter_has_risen_by() -> None:
    """17.1: only increases within the last minute count."""
    rising = Rising()
    assert rising.rise(500, 0.0) == 0
    assert [rising.rise(503, 30.0), rising.rise(504, 50.0), rising.rise(504, 89.0)] == [3, 4, 4]
    assert [rising.rise(504, 90.0), rising.rise(504, 110.0)] == [1, 0]


def test_events_alike_in_a_second_are_one() -> None:
    """17.11: a thousand hosts starting together log one line."""
    log = EventLog()
    for number in range(1000):
        log.note(EventKind.HOST, f"h{number}", "healthy (verified)")
    log.note(EventKind.HOST, "x", "unhealthy (left)")
    first, second = log.flush(1.0)
    assert first.text == "h0, h1, h2, h3, h4 and 995 more: healthy (verified)"
    assert log.flush(2.0) == []
    assert log.after(first.number) == [second]
    # Clients can keep following events across a restart.
    again = EventLog()
    again.note(EventKind.GATEWAY, "gw-1", "started")
    (started,) = again.flush(3.0)
    assert again.after(second.number) == [started]
