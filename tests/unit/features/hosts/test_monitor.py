"""Tests the problems reported for lost hosts and for apps without hosts."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from smartgw.base.telemetry.problem import PartFault
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.health.events import EventLog
from smartgw.control.health.history import judge
from smartgw.control.health.traffic import TrafficWatch
from smartgw.features.hosts.monitor import RESTART_SECONDS, STEP, HostWatch
from smartgw_hosts.registry.records import HostState
from tests.support.problems.hosts import host, problems
from tests.support.reported_errors import GATEWAY


def test_a_host_with_two_processes() -> None:
    """17.7: the problem identifies the older process."""
    faults = HostWatch("east", EventLog()).faults(
        0.0,
        skewed=(),
        owns=lambda app: True,
        expected=lambda app: True,
        peers=False,
        duplicates=[("h1", "http://10.0.0.6:9000")],
    )
    (problem,) = judge(filter(None, faults), GATEWAY)
    assert (
        problem.message == "Two processes are running as h1; the older process is at 10.0.0.6:9000."
    )


@pytest.mark.parametrize(
    ("reasons", "owner", "told"),
    [
        (["verified", "verified"], True, []),
        (["verified", "left"], True, []),
        (
            ["verified", "lease_expired"],
            True,
            [
                (
                    "warning 1 of 2 hosts in east are unreachable: h1 (lease_expired). No "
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
                    "critical 2 of 2 hosts in east are unreachable: h0, h1 (lease_expired, "
                    "unreachable). Writes"
                )
            ],
        ),
        (
            ["lease_expired", "lease_expired"],
            False,
            [
                (
                    "warning 2 of 2 hosts in east are unreachable: h0, h1 (lease_expired). No "
                    "requests fail"
                )
            ],
        ),
        (
            ["verified", "verification: bad_status"],
            True,
            [
                (
                    "warning h1 failed verification: another program is listening at "
                    "10.0.0.6:9000 (it responded with s"
                )
            ],
        ),
        (
            ["verified", "key_changed"],
            True,
            ["warning Announcements from h1 are not trusted: key_changed."],
        ),
    ],
)
def test_hosts_that_are_lost(reasons: list[str], owner: bool, told: list[str]) -> None:
    """17.3, 17.6: each cause is one problem that lists the hosts, the reason and the impact."""
    watch = HostWatch("east", EventLog())
    names = [f"h{number}" for number in range(len(reasons))]
    watch.follow([host(name) for name in names], [], 0.0)
    watch.follow([host(*pair, "status 501") for pair in zip(names, reasons, strict=True)], [], 0.0)
    found = [f"{one.severity} {one.message} {one.effect}" for one in problems(watch, owner=owner)]
    assert len(found) == len(told)
    for line, begin in zip(found, told, strict=True):
        assert line.startswith(begin)


def test_an_app_without_hosts_is_down_until_it_has_one() -> None:
    """17.2: the problem needs no traffic and outlasts host expiry; a host restart is
    not reported.
    """
    watch = HostWatch("east", EventLog())
    watch.follow([host("h0")], [], 0.0)
    watch.follow([host("h0", "left")], [], 10.0)
    assert problems(watch, 10.0 + RESTART_SECONDS - 1) == []
    (problem,) = problems(watch, 10.0 + RESTART_SECONDS)
    last = "No healthy hosts in east for shop: the last host was h0 at 10.0.0.6:9000."
    assert problem.message == last
    assert (
        problem.next
        == "On 10.0.0.6: start smartgw host again. With systemd: systemctl start smartgw-host@h0"
    )
    assert problem.effect.endswith("If that is intended: smartgw apps retire shop")
    watch.follow([], ["h0"], 320.0)
    (problem,) = problems(watch, 320.0)
    assert problem.message == last
    watch.follow([host("h0")], [], 330.0)
    assert problems(watch, 400.0) == []


@pytest.mark.parametrize(
    ("reason", "following"),
    [
        (
            "left",
            "On its machine: start smartgw host again. With systemd: "
            "systemctl start smartgw-host@h0",
        ),
        (
            "app_unreachable",
            "On their machines: start the app. The host process is already running.",
        ),
        (
            "tunnels_lost",
            "On their machines: check that smartgw host is running. With systemd: "
            "systemctl status 'smartgw-host@*'",
        ),
    ],
)
def test_nobody_is_sent_to_the_gateway_that_a_host_dials(reason: str, following: str) -> None:
    """17.3, 13.1: a tunnel host has no address of its own."""
    watch = HostWatch("east", EventLog())
    watch.follow([replace(host("h0"), address="")], [], 0.0)
    watch.follow([replace(host("h0", reason), address="")], [], 10.0)
    (problem,) = problems(watch, 10.0 + RESTART_SECONDS)
    assert problem.next == following


def test_an_app_whose_owner_never_had_a_host() -> None:
    """17.7: after a startup grace period, the app is down while it has requests and no host."""
    watch, traffic, counts = HostWatch("east", EventLog()), TrafficWatch(0.0), TrafficCounts()
    counts.fail("shop", "no_upstream")
    counts.fail("blog", "rate_limited")
    traffic.add(counts, 0.0)

    def told(now: float, *, owner: bool = True) -> list[str]:
        faults = watch.faults(
            now,
            skewed=(),
            owns=lambda app: owner,
            expected=lambda app: True,
            peers=True,
            missed=traffic.missed(),
        )
        return [f"{one.severity} {one.message}" for one in judge(filter(None, faults), GATEWAY)]

    assert told(0.0) == []
    assert told(RESTART_SECONDS) == [
        (
            "critical No healthy hosts in east for shop: no host has joined this cluster, which "
            "is the owner."
        )
    ]
    assert told(RESTART_SECONDS, owner=False) == []
    watch.follow([replace(host("h0", "app_unreachable"), verified_at=None)], [], RESTART_SECONDS)
    assert told(RESTART_SECONDS) == [
        "critical No healthy hosts in east for shop: h0 joined, but cannot reach the app."
    ]
    watch.follow([host("h0")], [], RESTART_SECONDS)
    assert told(RESTART_SECONDS) == []


def test_apps_that_lose_their_last_host_are_one_problem() -> None:
    """17.3: the apps share one cause and one next step."""
    watch = HostWatch("east", EventLog())
    both = replace(host("h0"), apps=("blog", "shop"))
    watch.follow([both], [], 0.0)
    watch.follow([replace(both, state=HostState.UNHEALTHY, reason="left")], [], 10.0)
    (problem,) = problems(watch, 10.0 + RESTART_SECONDS)
    assert problem.message.startswith(
        "No healthy hosts in east for blog, shop: the last host was h0"
    )
    assert str(problem.subject) == "host h0"


def test_a_wrong_clock_explains_a_lost_host() -> None:
    """17.3: a lease that expires because messages are ignored is not a second problem."""
    watch = HostWatch("east", EventLog())
    watch.follow([host("h0")], [], 0.0)
    gone = host("h0", "lease_expired")
    watch.follow([gone], [], 15.0)
    (problem,) = problems(watch, 100.0, (replace(gone, detail="41 s behind"),))
    assert problem.message == "The clock of h0 is wrong: 41 s behind."


def test_strangers_are_no_hosts_of_an_app() -> None:
    """1.4, 17.2: an unenrolled host neither serves an app nor is reported as lost."""
    watch = HostWatch("east", EventLog())
    watch.follow([replace(host("x", "not_enrolled"), verified_at=None)], [], 0.0)
    (problem,) = problems(watch, 100.0)
    assert (problem.id, problem.severity) == ("host_not_enrolled", "info")


@pytest.mark.parametrize("reason", ["lease_expired", "left"])
def test_many_apps_are_looked_at_in_steps(reason: str) -> None:
    """1.8, 17.2, 17.3: every app counts toward the severity, and hosts may return mid-scan."""
    watch, asked = HostWatch("east", EventLog()), list[str]()
    apps = tuple(f"app-{number:04}" for number in range(3 * STEP))
    for how in ("verified", reason):
        watch.follow([replace(host("h0", how), apps=apps)], [], 0.0)

    def owns(app_id: str) -> bool:
        asked.append(app_id)
        return app_id == apps[-1]

    def search() -> Iterator[PartFault | None]:
        return watch.faults(100.0, skewed=(), owns=owns, expected=lambda app: True, peers=False)

    faults = []
    for fault in search():
        assert len(asked) <= STEP
        asked.clear()
        faults.append(fault)
    told = judge(filter(None, faults), GATEWAY)
    assert told[0].severity == "critical"
    assert f"app-0004 and {len(apps) - 4 - len(told)} more" in told[-1].effect
    begun = search()
    next(begun)
    watch.follow([replace(host("h0"), apps=apps)], [], 100.0)
    assert len(list(filter(None, begun))) == 1
    assert problems(watch, 101.0) == []


@pytest.mark.parametrize("reason", ["app_unreachable", "left"])
def test_a_deployment_without_hosts_does_not_mean_that_calls_fail(reason: str) -> None:
    watch = HostWatch("east", EventLog())
    watch.follow([host("h0")], [], 0.0)
    watch.follow([host("h0", reason)], [], 0.0)
    faults = watch.faults(
        RESTART_SECONDS,
        skewed=(),
        owns=lambda app: True,
        expected=lambda app: True,
        peers=False,
        catalog_only=lambda app: app == "shop",
    )
    (problem,) = judge(filter(None, faults), GATEWAY)
    assert problem.effect.startswith("Model calls for shop fall back to another deployment")
