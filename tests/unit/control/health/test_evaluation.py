"""Tests how findings become problems, and how problems are ordered and tracked."""

import pytest

from smartgw.control.health.capacity import CounterWindow
from smartgw.control.health.events import EventKind, EventLog
from smartgw.control.health.history import RESOLVED_SECONDS, ProblemHistory, root_causes
from smartgw.features.hosts.problems import HOSTS_UNREACHABLE
from smartgw.state.problems import CHANGE_NOT_APPLIED, DISK_FULL
from smartgw.telemetry.problem import MAX_PROBLEMS, Finding, Severity, Subject, SubjectKind
from smartgw.telemetry.runtime import Runtime
from tests.support.problems.reported_errors import GATEWAY
from tests.support.problems.samples import DOWN, LIMITED, NATS_FINDING, SLOW, STATE

LOST = Finding(
    HOSTS_UNREACHABLE,
    {
        "lost": 1,
        "are": "is",
        "all": 2,
        "cluster": "east",
        "hosts": "shop-2",
        "why": "timeout",
        "effect": "",
        "at": "",
        "next": "",
    },
    Subject(SubjectKind.CLUSTER, "east"),
)


@pytest.mark.parametrize(
    ("findings", "expected"),
    [
        ([], []),
        ([STATE], ["changes_blocked"]),
        # A single cause produces a single problem.
        ([STATE, NATS_FINDING], ["nats_down"]),
        # Unrelated problems are all reported.
        ([LIMITED, LOST], ["hosts_unreachable", "clients_rate_limited"]),
        # The most urgent comes first.
        (
            [LIMITED, SLOW, NATS_FINDING],
            ["nats_down", "gateway_overloaded", "clients_rate_limited"],
        ),
        ([NATS_FINDING, NATS_FINDING], ["nats_down"]),
        # At equal severity, problems affecting all apps come first.
        ([DOWN, NATS_FINDING], ["nats_down", "app_down"]),
    ],
)
def test_consequences_are_folded_into_their_cause(
    findings: list[Finding], expected: list[str]
) -> None:
    """Consequences are folded into their cause."""
    assert [problem.id for problem in root_causes(findings, GATEWAY)] == expected


def test_a_problem_with_several_causes_names_them_all() -> None:
    zone = Finding(CHANGE_NOT_APPLIED, {"why": "A zone.", "effect": "", "next": "Fix the zone."})
    facts = {"why": "A secret.", "effect": "", "next": "Fix the key."}
    secret = Finding(CHANGE_NOT_APPLIED, facts, severity=Severity.CRITICAL)
    (problem,) = root_causes([zone, secret], GATEWAY)
    assert problem.message == "A secret. Also: A zone."
    assert (problem.severity, problem.next) == ("critical", "Fix the key.")


def test_a_problem_says_cause_effect_and_next_step() -> None:
    """A problem has a message with numbers, the client impact and a next step."""
    (problem,) = root_causes([NATS_FINDING], GATEWAY)
    assert problem.message == "NATS is down: no connection to a:1 (refused)."
    assert problem.effect == (
        "43 known hosts keep serving traffic. New hosts and changes must wait for NATS."
    )
    assert problem.next == "Check that your NATS servers are running and reachable."


def test_a_supervised_gateway_names_its_own_unit() -> None:
    """A machine from `smartgw init` has no nats-server unit, but other advice is the same."""
    runtime = Runtime(pid=7, directory="/srv", unit="smartgw")
    (problem,) = root_causes([NATS_FINDING], GATEWAY, runtime)
    assert "read /srv/logs/nats.log and `journalctl -u smartgw`." in problem.next
    assert root_causes([LIMITED], GATEWAY, runtime) == root_causes([LIMITED], GATEWAY)


def test_thousands_of_findings_are_capped() -> None:
    """Only the most urgent findings are reported, even if they quote invalid text."""
    hosts = [Subject(SubjectKind.HOST, f"h{number:05}") for number in range(10_000)]
    facts = {"disk": "", "why": "caf\udce9\x1b"}
    findings = [Finding(DISK_FULL, facts, host) for host in hosts]
    first, second, *others = root_causes([*findings, NATS_FINDING], GATEWAY)
    assert (first.id, second.subject) == ("nats_down", hosts[0])
    assert len(others) == MAX_PROBLEMS - 2
    assert r"caf\udce9\x1b" in second.message


def test_flapping_problem_keeps_one_entry() -> None:
    """A resolved problem is listed for 10 minutes and counts recurrences."""
    history, present = ProblemHistory(), root_causes([NATS_FINDING], GATEWAY)
    for now, changes in ((99.0, [0, 0]), (99.5, [0, 0]), (100.0, [0, 0]), (101.0, [1, 0])):
        # A single check is not enough.
        found = history.update(() if now == 99.5 else present, now)
        assert [len(group) for group in found] == changes
    assert [len(group) for group in history.update(present, 102.0)] == [0, 0]
    assert [len(group) for group in history.update((), 110.0)] == [0, 1]
    (tracked,) = history.tracked
    assert (tracked.since, tracked.ended, tracked.times) == (100.0, 110.0, 1)
    history.update(present, 120.0)
    history.update(present, 121.0)
    (tracked,) = history.tracked
    assert (tracked.since, tracked.ended, tracked.times) == (120.0, None, 2)
    history.update((), 130.0)
    history.update((), 130.0 + RESOLVED_SECONDS - 1)
    assert len(history.tracked) == 1
    history.update((), 130.0 + RESOLVED_SECONDS)
    assert history.tracked == ()


def test_counter_increase() -> None:
    """Only increases within the last minute count."""
    rising = CounterWindow()
    assert rising.increase(500, 0.0) == 0
    assert [rising.increase(503, 30.0), rising.increase(504, 50.0), rising.increase(504, 89.0)] == [
        3,
        4,
        4,
    ]
    assert [rising.increase(504, 90.0), rising.increase(504, 110.0)] == [1, 0]


def test_similar_events_within_a_second_are_merged() -> None:
    """A thousand hosts starting together log one line."""
    log = EventLog()
    for number in range(1000):
        log.record(EventKind.HOST, f"h{number}", "healthy (verified)")
    log.record(EventKind.HOST, "x", "unhealthy (left)")
    first, second = log.flush(1.0)
    assert first.text == "h0, h1, h2, h3, h4 and 995 more: healthy (verified)"
    assert log.flush(2.0) == []
    assert log.after(first.number) == [second]
    # Clients can keep following events across a restart.
    restarted = EventLog()
    restarted.record(EventKind.GATEWAY, "gw-1", "started")
    (started,) = restarted.flush(3.0)
    assert restarted.after(second.number) == [started]
