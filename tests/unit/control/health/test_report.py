"""Tests the health reports that gateways exchange."""

from dataclasses import replace

import pytest

from smartgw.base.telemetry.problem import Severity, described
from smartgw.cli.tables import present_problems
from smartgw.control.health.api import problem_json
from smartgw.control.health.heartbeat import (
    MAX_BYTES,
    MISSING,
    SILENT,
    GatewayReport,
    ReportBook,
    ReportedProblem,
    decode,
    gateway_subject,
    merged,
    subject_of,
)
from smartgw.control.health.history import Course, judge
from smartgw_hosts.protocol.identity import Identity
from tests.support.problems.report import EAST, SUBJECT
from tests.support.problems.samples import BUS, DOWN, SLOW, STATE
from tests.support.reported_errors import GATEWAY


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


def reported(since: float, ended: float | None = None) -> ReportedProblem:
    """Build a problem that reports a NATS outage."""
    return ReportedProblem.of(Course(judge([BUS], GATEWAY)[0], since, 1, ended))


@pytest.mark.parametrize("identity", [EAST, None])
def test_a_report_arrives(identity: Identity | None) -> None:
    """17.5: a report arrives intact, signed if the cluster has a key."""
    sent = report(reported(1.0))
    keys = () if identity is None else (identity.public_key,)
    assert decode(sent.encode(identity), SUBJECT, keys) == sent


def test_a_report_that_is_none() -> None:
    """17.5: misattributed, altered, unsigned and malformed reports are ignored."""
    keys, good = (EAST.public_key,), report().encode(EAST)
    assert decode(good, subject_of("east", "gw-2"), keys) is None
    assert decode(good + b" ", SUBJECT, keys) is None
    assert decode(report().encode(None), SUBJECT, keys) is None
    for payload in (b"", bytes(64), bytes(64) + b"[]", bytes(64) + b"{"):
        assert decode(payload, SUBJECT, ()) is None
    # Out-of-range timestamps would otherwise break the problem list for all gateways.
    told = report(reported(1.0)).encode(None)
    assert decode(told + b" " * MAX_BYTES, SUBJECT, ()) is None
    for since in (b"1e99", b"-1e99", b"Infinity", b"NaN"):
        assert decode(told.replace(b'"since":1.0', b'"since":' + since), SUBJECT, ()) is None


def test_a_report_fits_into_a_message() -> None:
    """17.5: a report with thousands of long problems is truncated rather than dropped."""
    long = replace(judge([BUS], GATEWAY)[0], message="x" * 5000)
    sent = report(*(ReportedProblem.of(Course(long, 1.0)) for _ in range(200)))
    payload = sent.encode(None)
    found = decode(payload, SUBJECT, ())
    assert found is not None
    assert len(found.problems) > 20
    assert len(payload) <= MAX_BYTES + 64


def test_a_gateway_that_does_not_follow_the_state() -> None:
    """17.7: a gateway is outdated if it still lags ten seconds after a change."""
    book, late = ReportBook(), report()
    book.take(late, 0.0, 7)
    book.take(late, 10.0, 9)
    assert list(book.outdated(10.0)) == []
    for now in (12.0, 20.0):
        book.take(late, now, 9)
    (fault,) = book.outdated(20.0)
    assert described(fault, GATEWAY).message.endswith(
        "is out of date: it has revision 7 instead of 9."
    )
    book.take(late.model_copy(update={"revision": 9}), 21.0, 9)
    assert list(book.outdated(21.0)) == []


def test_all_gateways_tell_of_one_problem() -> None:
    """17.5: the merged problem starts at the earliest report."""
    slow = ReportedProblem.of(Course(judge([SLOW], GATEWAY)[0], 1.0))
    reports = [
        report(slow, reported(5.0)),
        report(reported(3.0), gateway="gw-2"),
        report(reported(1.0, ended=2.0), gateway="gw-3"),
    ]
    first, second = merged(reports)
    assert (first.problem.id, first.problem.since) == ("nats_down", 3.0)
    assert first.gateways == ("east/gw-1", "east/gw-2")
    assert second.problem.id == "gateway_overloaded"


def test_gateways_that_say_the_same_have_one_cause() -> None:
    """17.3, 17.5: problems that name a specific gateway stay separate."""
    for fault, count in ((STATE, 1), (SLOW, 2)):
        reports = []
        for name in ("gw-1", "gw-2"):
            (problem,) = judge([fault], gateway_subject("east", name))
            reports.append(report(ReportedProblem.of(Course(problem, 1.0)), gateway=name))
        found = merged(reports)
        assert len(found) == count
        assert sum(len(one.gateways) for one in found) == 2


def test_the_cause_stands_above_what_was_there_before() -> None:
    """17.3: a NATS outage is listed above an older app outage."""
    down = ReportedProblem.of(Course(judge([DOWN], GATEWAY)[0], 1.0))
    found = merged([report(down), report(reported(5.0), gateway="gw-2")])
    assert [one.problem.id for one in found] == ["nats_down", "app_down"]
    listed = [problem_json(one, 9.0) for one in found]
    assert present_problems([listed[1:], listed[:1]]) == listed


def test_the_most_urgent_report_of_a_problem_counts() -> None:
    """17.2: an app may be down in one cluster while it is still served in others."""
    served, down = (
        ReportedProblem.of(Course(replace(judge([BUS], GATEWAY)[0], severity=severity), since))
        for severity, since in ((Severity.WARNING, 1.0), (Severity.CRITICAL, 2.0))
    )
    (found,) = merged([report(served), report(down, gateway="gw-2")])
    assert found.problem == down


def test_a_gateway_that_starts_anew_is_answered_at_once() -> None:
    """13.6: a new process with a known name needs its tunnel assignments."""
    book = ReportBook()
    for place, starts in (("a", True), ("a", False), ("b", True), ("b", False)):
        told = report().model_copy(update={"places": ((place, ""),)})
        assert book.take(told, 0.0) is starts


def test_a_gateway_falls_silent() -> None:
    """17.5: the timeout is 15 s of NATS uptime; clean shutdowns are exempt."""
    book = ReportBook()
    book.take(report(), 0.0)
    book.take(report(gateway="gw-2"), 0.0)
    book.take(report(gateway="gw-2", leaving=True), 1.0)
    assert [current for _, current in book.last(SILENT - 1)] == [True]
    assert [*book.silent(MISSING - 1, 0.0)] == []
    assert [*book.silent(MISSING + 1, 10.0)] == []
    (fault,) = book.silent(MISSING, 0.0, "east")
    assert fault.facts["gateway"] == "gw-1"
    assert "one gateway left" in str(fault.facts["left"])
    assert [current for _, current in book.last(SILENT)] == [False]
