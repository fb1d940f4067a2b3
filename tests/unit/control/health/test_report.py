"""Tests the health reports that gateways exchange."""

from dataclasses import replace

import pytest

from smartgw.control.health.heartbeat import (
    MAX_BYTES,
    MISSING_SECONDS,
    SILENT_SECONDS,
    GatewayReport,
    ReportedProblem,
    decode,
    gateway_subject,
    subject_of,
)
from smartgw.control.health.history import TrackedProblem, root_causes
from smartgw.control.health.report_table import ReportTable
from smartgw.control.health.shared_problems import merge_duplicates, merge_problems
from smartgw.telemetry.problem import Severity, render_finding
from smartgw_hosts.protocol.identity import Identity
from tests.support.problems.report import EAST, SUBJECT
from tests.support.problems.reported_errors import GATEWAY
from tests.support.problems.samples import DOWN, NATS_FINDING, SLOW, STATE


def report(
    *problems: ReportedProblem, gateway: str = "gw-1", leaving: bool = False
) -> GatewayReport:
    """Build a report from a gateway in cluster east."""
    return GatewayReport(
        gateway=gateway,
        cluster="east",
        version="1",
        revision=7,
        mode="live",
        leaving=leaving,
        problems=problems,
    )


def nats_problem(since: float, ended: float | None = None) -> ReportedProblem:
    """Build a problem that reports a NATS outage."""
    return ReportedProblem.of(
        TrackedProblem(root_causes([NATS_FINDING], GATEWAY)[0], since, 1, ended)
    )


@pytest.mark.parametrize("identity", [EAST, None])
def test_report_round_trip(identity: Identity | None) -> None:
    """A report arrives intact, signed if the cluster has a key."""
    sent = report(nats_problem(1.0))
    keys = () if identity is None else (identity.public_key,)
    assert decode(sent.encode(identity), SUBJECT, keys) == sent


def test_invalid_report_is_ignored() -> None:
    """Misattributed, altered, unsigned and malformed reports are ignored."""
    keys, good = (EAST.public_key,), report().encode(EAST)
    assert decode(good, subject_of("east", "gw-2"), keys) is None
    assert decode(good + b" ", SUBJECT, keys) is None
    assert decode(report().encode(None), SUBJECT, keys) is None
    for payload in (b"", bytes(64), bytes(64) + b"[]", bytes(64) + b"{"):
        assert decode(payload, SUBJECT, ()) is None
    # Out-of-range timestamps would otherwise break the problem list for all gateways.
    encoded = report(nats_problem(1.0)).encode(None)
    assert decode(encoded + b" " * MAX_BYTES, SUBJECT, ()) is None
    for since in (b"1e99", b"-1e99", b"Infinity", b"NaN"):
        assert decode(encoded.replace(b'"since":1.0', b'"since":' + since), SUBJECT, ()) is None


def test_a_report_fits_into_a_message() -> None:
    """A report with thousands of long problems is truncated rather than dropped."""
    long = replace(root_causes([NATS_FINDING], GATEWAY)[0], message="x" * 5000)
    sent = report(*(ReportedProblem.of(TrackedProblem(long, 1.0)) for _ in range(200)))
    payload = sent.encode(None)
    found = decode(payload, SUBJECT, ())
    assert found is not None
    assert len(found.problems) > 20
    assert len(payload) <= MAX_BYTES + 64


def test_outdated_gateway_is_reported() -> None:
    """A gateway is outdated if it still lags ten seconds after a change."""
    registry, lagging = ReportTable(), report()
    registry.record(lagging, 0.0, 7)
    registry.record(lagging, 10.0, 9)
    assert list(registry.outdated(10.0)) == []
    for now in (12.0, 20.0):
        registry.record(lagging, now, 9)
    (finding,) = registry.outdated(20.0)
    assert render_finding(finding, GATEWAY).message.endswith(
        "is out of date: it has revision 7 instead of 9."
    )
    registry.record(lagging.model_copy(update={"revision": 9}), 21.0, 9)
    assert list(registry.outdated(21.0)) == []


def test_shared_problem_is_merged() -> None:
    """The merged problem starts at the earliest report."""
    slow = ReportedProblem.of(TrackedProblem(root_causes([SLOW], GATEWAY)[0], 1.0))
    reports = [
        report(slow, nats_problem(5.0)),
        report(nats_problem(3.0), gateway="gw-2"),
        report(nats_problem(1.0, ended=2.0), gateway="gw-3"),
    ]
    first, second = merge_problems(reports)
    assert (first.problem.id, first.problem.since) == ("nats_down", 3.0)
    assert first.gateways == ("east/gw-1", "east/gw-2")
    assert second.problem.id == "gateway_overloaded"


def test_identical_messages_are_merged() -> None:
    """Problems that name a specific gateway stay separate."""
    for finding, count in ((STATE, 1), (SLOW, 2)):
        reports = []
        for name in ("gw-1", "gw-2"):
            (problem,) = root_causes([finding], gateway_subject("east", name))
            reports.append(report(ReportedProblem.of(TrackedProblem(problem, 1.0)), gateway=name))
        assert len(merge_problems(reports)) == 2
        found = merge_duplicates(merge_problems(reports))
        assert len(found) == count
        assert sum(len(entry.gateways) for entry in found) == 2


def test_a_symptom_that_began_first_stays_under_its_cause() -> None:
    (symptom,) = root_causes([STATE], GATEWAY)
    (cause,) = root_causes([STATE, NATS_FINDING], GATEWAY)
    problems = root_causes([STATE, NATS_FINDING], GATEWAY, active={symptom.key})
    assert {each.id: each.cause for each in problems} == {cause.id: None, symptom.id: cause.key}


@pytest.mark.parametrize(
    ("severity", "ended", "is_grouped"),
    [
        pytest.param(Severity.CRITICAL, None, True, id="active cause"),
        pytest.param(Severity.WARNING, None, False, id="less urgent cause"),
        pytest.param(Severity.CRITICAL, 6.0, False, id="resolved cause"),
    ],
)
def test_an_effect_is_shown_under_its_cause(
    severity: Severity, ended: float | None, is_grouped: bool
) -> None:
    cause = nats_problem(5.0).model_copy(update={"severity": severity, "ended": ended})
    down = ReportedProblem.of(TrackedProblem(root_causes([DOWN], GATEWAY)[0], 1.0))
    effect = down.model_copy(update={"cause": cause.key})
    found = merge_problems([report(effect), report(cause, gateway="gw-2")])
    shown = {each.problem.id: each.shown_under for each in found}
    assert shown == {cause.id: None, effect.id: cause.key if is_grouped else None}


def test_two_problems_cannot_hide_each_other() -> None:
    first = nats_problem(1.0)
    second = first.model_copy(update={"name": "other", "cause": first.key})
    first = first.model_copy(update={"cause": second.key})
    found = merge_problems([report(first), report(second, gateway="gw-2")])
    assert [each.shown_under for each in found] == [None, None]


def test_cause_is_listed_before_older_problems() -> None:
    """A NATS outage is listed above an older app outage."""
    down = ReportedProblem.of(TrackedProblem(root_causes([DOWN], GATEWAY)[0], 1.0))
    found = merge_problems([report(down), report(nats_problem(5.0), gateway="gw-2")])
    assert [entry.problem.id for entry in found] == ["nats_down", "app_down"]


def test_the_most_urgent_report_of_a_problem_counts() -> None:
    """An app may be down in one cluster while it is still served in others."""
    served, down = (
        ReportedProblem.of(
            TrackedProblem(
                replace(root_causes([NATS_FINDING], GATEWAY)[0], severity=severity), since
            )
        )
        for severity, since in ((Severity.WARNING, 1.0), (Severity.CRITICAL, 2.0))
    )
    (found,) = merge_problems([report(served), report(down, gateway="gw-2")])
    assert found.problem == down


def test_restarted_gateway_gets_an_immediate_reply() -> None:
    """A new process with a known name needs its tunnel assignments."""
    registry = ReportTable()
    for replica, starts in (("a", True), ("a", False), ("b", True), ("b", False)):
        encoded = report().model_copy(update={"replicas": ((replica, ""),)})
        assert registry.record(encoded, 0.0) is starts


def test_silent_gateway_is_reported() -> None:
    """The timeout is 15 s of NATS uptime; clean shutdowns are exempt."""
    registry = ReportTable()
    registry.record(report(), 0.0)
    registry.record(report(gateway="gw-2"), 0.0)
    registry.record(report(gateway="gw-2", leaving=True), 1.0)
    assert [current for _, current in registry.last(SILENT_SECONDS - 1)] == [True]
    assert [*registry.silent(MISSING_SECONDS - 1, 0.0)] == []
    assert [*registry.silent(MISSING_SECONDS + 1, 10.0)] == []
    (finding,) = registry.silent(MISSING_SECONDS, 0.0, "east")
    assert finding.facts["gateway"] == "gw-1"
    assert "one gateway left" in str(finding.facts["left"])
    assert [current for _, current in registry.last(SILENT_SECONDS)] == [False]


def adopt(table, exported, now):
    for entry in exported:
        table.adopt(entry, now, 7, own_name="east/own")


def test_the_next_process_adopts_reports_with_their_age() -> None:
    old, new = ReportTable(), ReportTable()
    old.record(report(nats_problem(1.0), gateway="hangs"), 0.0)
    old.record(report(gateway="stopped", leaving=True), 1.0)
    old.record(report(gateway="late"), 10.0)
    assert [each.facts["gateway"] for each in old.silent(20.0, 0.0)] == ["hangs"]
    adopt(new, old.export(20.0), 1020.0)
    assert list(new.presence(1020.0, 0.0)) == list(old.presence(20.0, 0.0))
    # A reconnect to NATS excuses only the gateway that had not been reported.
    assert [each.facts["gateway"] for each in new.silent(1030.0, 1029.0)] == ["hangs"]
    assert [each.facts["gateway"] for each in new.silent(1030.0, 0.0)] == ["hangs", "late"]


@pytest.mark.parametrize("has_stopped", [False, True])
def test_a_process_prefers_what_it_has_heard_itself(has_stopped: bool) -> None:
    old, new = ReportTable(), ReportTable()
    old.record(report(leaving=not has_stopped), 0.0)
    new.record(report(leaving=has_stopped), 19.0)
    adopt(new, old.export(20.0), 20.0)
    (presence,) = new.presence(20.0, 0.0)
    assert (presence.report.leaving, presence.seconds) == (has_stopped, 1.0)


def test_a_long_list_of_reports_is_cut_at_the_gateways_that_report_again() -> None:
    old, new = ReportTable(), ReportTable()
    large = report().model_copy(update={"draining": ("x" * 100,) * 500})
    for number in range(200):
        old.record(large.model_copy(update={"gateway": f"gw-{number}"}), 20.0)
    old.record(report(gateway="hangs"), 0.0)
    exported = list(old.export(20.0))
    assert 1 < len(exported) < 200
    adopt(new, exported, 20.0)
    assert [each.facts["gateway"] for each in new.silent(20.0, 0.0)] == ["hangs"]


@pytest.mark.parametrize(
    ("seconds", "leaving", "is_late", "is_reporting"),
    [
        (5.5, False, False, True),
        (6.5, False, True, False),
        (SILENT_SECONDS, False, False, False),
        (0.0, True, True, False),
        (SILENT_SECONDS, True, False, False),
    ],
)
def test_a_late_or_last_report_is_news_for_a_minute(
    seconds: float, leaving: bool, is_late: bool, is_reporting: bool
) -> None:
    table = ReportTable()
    table.record(report(leaving=leaving), 100.0)
    assert table.has_late(100.0 + seconds) == is_late
    assert table.is_reporting("east", 100.0 + seconds) == is_reporting
