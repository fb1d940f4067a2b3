"""Tests the problems reported for lost hosts."""

from dataclasses import replace

import pytest

from smartgw.control.health.events import EventLog
from smartgw.control.health.history import root_causes
from smartgw.features.hosts.monitor import HostMonitor
from smartgw.features.hosts.registry.anomalies import Duplicate
from smartgw.features.hosts.registry.records import HostState
from tests.support.problems.hosts import host, problems
from tests.support.problems.reported_errors import GATEWAY


def test_a_host_with_two_processes() -> None:
    """The problem has the addresses of both processes."""
    findings = HostMonitor("east", EventLog()).faults(
        skewed=(),
        duplicates=[Duplicate("h1", "10.0.0.5:9000", "10.0.0.6:9000", 0.0, 0.0)],
    )
    (problem,) = root_causes(findings, GATEWAY)
    assert (
        problem.message
        == "h1 is running twice: at 10.0.0.5:9000, which gets the requests, and at 10.0.0.6:9000."
    )


@pytest.mark.parametrize(
    ("reasons", "expected"),
    [
        (["verified", "verified"], []),
        (["verified", "left"], []),
        (
            ["verification: unreachable", "lease_expired"],
            ["warning 2 of 2 hosts in east are unavailable: h0, h1 (lease_expired, unreachable)."],
        ),
        (
            ["verified", "verification: bad_status"],
            ["warning 1 of 2 hosts in east is unavailable: h1 (bad_status)."],
        ),
        (
            ["verified", "not_enrolled", "lease_expired"],
            ["warning 1 of 2 hosts in east is unavailable: h2 (lease_expired)."],
        ),
        (
            ["verified", "key_changed"],
            ["warning Announcements from h1 are not trusted: key_changed."],
        ),
    ],
)
def test_hosts_that_are_lost(reasons: list[str], expected: list[str]) -> None:
    """Each cause is one problem that lists the hosts, the reason and the impact."""
    monitor = HostMonitor("east", EventLog())
    names = [f"h{number}" for number in range(len(reasons))]
    monitor.apply_changes([host(name) for name in names], [])
    monitor.apply_changes(
        [host(*pair, "status 501") for pair in zip(names, reasons, strict=True)], []
    )
    found = [
        f"{problem_entry.severity} {problem_entry.message} {problem_entry.effect}"
        for problem_entry in problems(monitor)
    ]
    assert len(found) == len(expected)
    for line, prefix in zip(found, expected, strict=True):
        assert line.startswith(prefix)


def test_the_last_host_of_an_app_is_remembered_after_it_expires() -> None:
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("h0")], [])
    monitor.apply_changes([], ["h0"])
    monitor.forget_apps(expected=lambda app: True)
    assert monitor.restart_advice(["shop"]) == (
        "The last host was h0 at 10.0.0.6:9000.",
        "On 10.0.0.6: start the host again. If you used --install: systemctl start smartgw-host@h0",
    )
    monitor.apply_changes([host("h0")], [])
    assert monitor.restart_advice(["shop"]) is None
    monitor.apply_changes([], ["h0"])
    monitor.forget_apps(expected=lambda app: False)
    assert monitor.restart_advice(["shop"]) is None


@pytest.mark.parametrize("reasons", [["not_enrolled"], ["left", "not_enrolled"]])
def test_a_revoked_host_is_not_the_one_to_start_again(reasons: list[str]) -> None:
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("h0")], [])
    for reason in reasons:
        monitor.apply_changes([host("h0", reason)], [])
    assert monitor.restart_advice(["shop"]) is None


@pytest.mark.parametrize(("reason", "is_named"), [("restored", True), ("unverified", False)])
def test_a_host_that_died_during_a_restart_is_the_last_host(reason: str, is_named: bool) -> None:
    """Unlike a host from the gateway's own cache, one that announces itself may be an impostor."""
    monitor = HostMonitor("east", EventLog())
    provisional = replace(host("h0", reason), state=HostState.PROVISIONAL, verified_at=None)
    monitor.apply_changes([provisional], [])
    monitor.apply_changes([replace(host("h0", "verification: timeout"), verified_at=None)], [])
    assert ("h0" in str(monitor.restart_advice(["shop"]))) == is_named
    assert not problems(monitor)


@pytest.mark.parametrize(
    ("reason", "next_step"),
    [
        (
            "app_unreachable",
            "On their machines: start the app. The host process is already running.",
        ),
        (
            "verification: bad_status",
            "On their machines: another program is listening on the host's port. To find it: "
            "ss -ltnp",
        ),
        (
            "tunnels_lost",
            "On their machines: check that the host is running and can reach every gateway. "
            "If you used --install: "
            "systemctl status 'smartgw-host@*'",
        ),
    ],
)
def test_next_step_names_no_address_for_a_tunnel_host(reason: str, next_step: str) -> None:
    """A tunnel host has no address of its own."""
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([replace(host("h0"), address="")], [])
    monitor.apply_changes([replace(host("h0", reason), address="")], [])
    (problem,) = problems(monitor)
    assert problem.next == next_step


def test_a_wrong_clock_explains_a_lost_host() -> None:
    """A lease that expires because messages are ignored is not a second problem."""
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("h0")], [])
    gone = host("h0", "lease_expired")
    monitor.apply_changes([gone], [])
    (problem,) = problems(monitor, (replace(gone, detail="41 s behind"),))
    assert problem.message == "The clock of h0 is wrong: 41 s behind."


def test_unenrolled_hosts_are_ignored() -> None:
    """An unenrolled host neither serves an app nor is reported as lost."""
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([replace(host("x", "not_enrolled"), apps=(), verified_at=None)], [])
    (problem,) = problems(monitor)
    assert (problem.id, problem.severity) == ("host_untrusted", "info")


@pytest.mark.parametrize("reason", ["verified", "left"])
@pytest.mark.parametrize("verified_at", [1.0, None])
def test_a_revoked_host_is_no_problem(reason: str, verified_at: float | None) -> None:
    """A host whose app was never up has not been verified."""
    monitor = HostMonitor("east", EventLog())
    enrolled = replace(host("h0", reason), verified_at=verified_at)
    revoked = replace(host("h0", "not_enrolled"), apps=(), verified_at=verified_at)
    for record in (enrolled, revoked, revoked):
        monitor.apply_changes([record], [])
        assert not problems(monitor)
    monitor.apply_changes([], ["h0"])
    monitor.apply_changes([replace(revoked, verified_at=None)], [])
    assert [problem.severity for problem in problems(monitor)] == ["info"]


def test_an_expired_enrollment_is_a_warning() -> None:
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("h0")], [])
    monitor.apply_changes([replace(host("h0", "expired_enrollment"), apps=())], [])
    (problem,) = problems(monitor)
    assert (problem.id, problem.severity) == ("host_untrusted", "warning")


def test_hosts_that_are_lost_for_different_reasons_are_all_named() -> None:
    monitor = HostMonitor("east", EventLog())
    lost = [host("a", "lease_expired"), host("b", "tunnels_lost"), host("c", "app_unreachable")]
    monitor.apply_changes(lost, ())
    (problem,) = problems(monitor)
    assert "3 of 3 hosts in east are unavailable: a, b, c" in problem.message
    assert "smartgw hosts" in problem.next


def test_the_hosts_of_an_app_that_is_down_explain_it_instead_of_being_a_problem() -> None:
    monitor = HostMonitor("east", EventLog())
    shared = replace(host("b", "lease_expired"), apps=("shop", "blog"))
    monitor.apply_changes([host("a", "app_unreachable"), shared], ())
    (finding,) = monitor.faults(skewed=(), is_down=lambda app_id: app_id == "shop")
    assert finding.facts["hosts"] == "b"
    assert not finding.repeats_cause
    (finding,) = monitor.faults(skewed=(), is_down=lambda app_id: True)
    assert finding.repeats_cause
    assert "unavailable: a, b (app_unreachable, lease_expired)" in str(
        monitor.restart_advice(["shop"])
    )
