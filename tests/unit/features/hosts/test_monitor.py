"""Tests the problems reported for lost hosts."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from smartgw.control.health.events import EventLog
from smartgw.control.health.history import root_causes
from smartgw.features.hosts.monitor import APP_BATCH_SIZE, HostMonitor
from smartgw.features.hosts.registry.anomalies import Duplicate
from smartgw.telemetry.problem import Finding
from tests.support.problems.hosts import host, problems
from tests.support.reported_errors import GATEWAY


def test_a_host_with_two_processes() -> None:
    """The problem has the addresses of both processes."""
    findings = HostMonitor("east", EventLog()).faults(
        0.0,
        skewed=(),
        owns=lambda app: True,
        expected=lambda app: True,
        peers=False,
        duplicates=[Duplicate("h1", "10.0.0.5:9000", "10.0.0.6:9000", 0.0, 0.0)],
    )
    (problem,) = root_causes(filter(None, findings), GATEWAY)
    assert (
        problem.message
        == "h1 is running twice: at 10.0.0.5:9000, which gets the requests, and at 10.0.0.6:9000."
    )


@pytest.mark.parametrize(
    ("reasons", "owner", "expected"),
    [
        (["verified", "verified"], True, []),
        (["verified", "left"], True, []),
        (
            ["verified", "lease_expired"],
            True,
            [
                (
                    "warning 1 of 2 hosts in east are unavailable: h1 (lease_expired). No "
                    "requests are failing yet: "
                )
            ],
        ),
        # Hosts that fail for the same reason form one problem, which also explains the app outage.
        (
            ["verification: unreachable", "lease_expired"],
            True,
            [
                (
                    "critical 2 of 2 hosts in east are unavailable: h0, h1 (lease_expired, "
                    "unreachable). Writes"
                )
            ],
        ),
        (
            ["lease_expired", "lease_expired"],
            False,
            [
                (
                    "warning 2 of 2 hosts in east are unavailable: h0, h1 (lease_expired). No "
                    "requests fail"
                )
            ],
        ),
        (
            ["verified", "verification: bad_status"],
            True,
            ["warning 1 of 2 hosts in east are unavailable: h1 (bad_status)."],
        ),
        (
            ["verified", "key_changed"],
            True,
            ["warning Announcements from h1 are not trusted: key_changed."],
        ),
    ],
)
def test_hosts_that_are_lost(reasons: list[str], owner: bool, expected: list[str]) -> None:
    """Each cause is one problem that lists the hosts, the reason and the impact."""
    monitor = HostMonitor("east", EventLog())
    names = [f"h{number}" for number in range(len(reasons))]
    monitor.apply_changes([host(name) for name in names], [])
    monitor.apply_changes(
        [host(*pair, "status 501") for pair in zip(names, reasons, strict=True)], []
    )
    found = [
        f"{problem_entry.severity} {problem_entry.message} {problem_entry.effect}"
        for problem_entry in problems(monitor, owner=owner)
    ]
    assert len(found) == len(expected)
    for line, prefix in zip(found, expected, strict=True):
        assert line.startswith(prefix)


def test_the_last_host_of_an_app_is_remembered_after_it_expires() -> None:
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("h0")], [])
    monitor.apply_changes([], ["h0"])
    assert problems(monitor) == []
    assert monitor.restart_advice("shop") == (
        "The last host was h0 at 10.0.0.6:9000.",
        "On 10.0.0.6: start smartgw host again. With systemd: systemctl start smartgw-host@h0",
    )
    monitor.apply_changes([host("h0")], [])
    assert monitor.restart_advice("shop") is None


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
            "On their machines: check that smartgw host is running. With systemd: "
            "systemctl status 'smartgw-host@*'",
        ),
    ],
)
def test_next_step_names_no_address_for_a_tunnel_host(reason: str, next_step: str) -> None:
    """A tunnel host has no address of its own."""
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([replace(host("h0"), address="")], [])
    monitor.apply_changes([replace(host("h0", reason), address="")], [])
    (problem,) = problems(monitor, 10.0)
    assert problem.next == next_step


def test_a_wrong_clock_explains_a_lost_host() -> None:
    """A lease that expires because messages are ignored is not a second problem."""
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("h0")], [])
    gone = host("h0", "lease_expired")
    monitor.apply_changes([gone], [])
    (problem,) = problems(monitor, 100.0, (replace(gone, detail="41 s behind"),))
    assert problem.message == "The clock of h0 is wrong: 41 s behind."


def test_unenrolled_hosts_are_ignored() -> None:
    """An unenrolled host neither serves an app nor is reported as lost."""
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([replace(host("x", "not_enrolled"), verified_at=None)], [])
    (problem,) = problems(monitor, 100.0)
    assert (problem.id, problem.severity) == ("host_untrusted", "info")


@pytest.mark.parametrize(
    ("reason", "replaced", "lasting"),
    [
        ("not_enrolled", True, []),
        ("not_enrolled", False, []),
        ("expired_enrollment", True, ["host_untrusted"]),
    ],
)
def test_the_warning_about_a_revoked_host_clears(
    reason: str, replaced: bool, lasting: list[str]
) -> None:
    """A wiped machine returns under a new ID, while its old record is still listed."""
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("old")], [])
    monitor.apply_changes([replace(host("old", reason), apps=(), since=100.0)], [])
    if replaced:
        monitor.apply_changes([host("new")], [])
    (problem,) = problems(monitor, 105.0)
    assert (problem.id, problem.severity) == ("host_untrusted", "warning")
    assert [problem.id for problem in problems(monitor, 160.0)] == lasting


def test_many_apps_are_checked_incrementally() -> None:
    """Every app counts toward the severity, and hosts may return mid-scan."""
    monitor, queried = HostMonitor("east", EventLog()), list[str]()
    apps = tuple(f"app-{number:04}" for number in range(3 * APP_BATCH_SIZE))
    for host_state in ("verified", "lease_expired"):
        monitor.apply_changes([replace(host("h0", host_state), apps=apps)], [])

    def owns(app_id: str) -> bool:
        queried.append(app_id)
        return app_id == apps[-1]

    def search() -> Iterator[Finding | None]:
        return monitor.faults(100.0, skewed=(), owns=owns, expected=lambda app: True, peers=False)

    findings = []
    for finding in search():
        assert len(queried) <= APP_BATCH_SIZE
        queried.clear()
        findings.append(finding)
    causes = root_causes(filter(None, findings), GATEWAY)
    assert causes[0].severity == "critical"
    assert f"app-0004 and {len(apps) - 4 - len(causes)} more" in causes[-1].effect
    pending_search = search()
    next(pending_search)
    monitor.apply_changes([replace(host("h0"), apps=apps)], [])
    assert len(list(filter(None, pending_search))) == 1
    assert problems(monitor, 101.0) == []


def test_a_deployment_without_hosts_does_not_mean_that_calls_fail() -> None:
    monitor = HostMonitor("east", EventLog())
    monitor.apply_changes([host("h0")], [])
    monitor.apply_changes([host("h0", "app_unreachable")], [])
    findings = monitor.faults(
        0.0,
        skewed=(),
        owns=lambda app: True,
        expected=lambda app: True,
        peers=False,
        catalog_only=lambda app: app == "shop",
    )
    (problem,) = root_causes(filter(None, findings), GATEWAY)
    assert problem.effect.startswith("Model calls for shop fall back to another deployment")


def test_hosts_that_are_lost_for_different_reasons_are_all_named() -> None:
    monitor = HostMonitor("east", EventLog())
    lost = [host("a", "lease_expired"), host("b", "tunnels_lost"), host("c", "app_unreachable")]
    monitor.apply_changes(lost, ())
    (problem,) = problems(monitor)
    assert "3 of 3 hosts in east are unavailable: a, b, c" in problem.message
    assert "smartgw hosts" in problem.next
