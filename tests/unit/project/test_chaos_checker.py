"""The chaos checker accepts what the guarantees allow, and rejects everything else."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from xml.etree import ElementTree

import pytest

from tests.chaos import checker, planted, schedule, timeline
from tests.chaos.history import AppStatus, Delivery, Event, History, Problem, Request, Status, Usage
from tests.chaos.schedule import Step
from tests.chaos.topology import APPS, GATEWAYS, HOSTS, MEMBERS
from tests.support.paths import REPO


def request(kind: Any, start: float = 100, **fields: Any) -> Request:
    served = Request(1, kind, "shop", "gw-1", start, end=start + 0.1, status=200, body="1")
    return replace(served, **fields)


def fault(kind: str, machine: str, start: float = 80, **fields: Any) -> Event:
    return Event(Step(kind, machine, **fields), start, end=start + 30)


def violated(**fields: Any) -> list[str]:
    history = replace(History(final_keys={"gw-1": {"k": True}}), **fields)
    results = checker.check(history)
    del results["workload"]  # These histories have only the requests that a test is about.
    return [name for name, result in results.items() if result.violations]


@pytest.mark.parametrize("live", [True, False])
@pytest.mark.parametrize(("seconds", "expected"), [(12, []), (28, ["liveness"])])
def test_a_status_may_be_wrong_only_briefly(live: bool, seconds: int, expected: list[str]) -> None:
    samples = [
        AppStatus(time, "gw-1", "shop", live, None, works=live == (time % 40 > seconds))
        for time in range(0, 80, 4)
    ]
    assert violated(app_statuses=samples) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(28, []), (36, ["liveness"])])
def test_a_gateway_failure_restarts_the_status_deadline(seconds: int, expected: list[str]) -> None:
    samples = [AppStatus(time, "gw-1", "shop", True, None, works=False) for time in range(seconds)]
    events = [fault("freeze-gateway", "gw-2", start=10)]
    assert violated(app_statuses=samples, events=events) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(35, []), (37, ["liveness"])])
def test_repeated_gateway_failures_do_not_extend_the_status_deadline_forever(
    seconds: int, expected: list[str]
) -> None:
    samples = [AppStatus(time, "gw-1", "shop", True, None, works=False) for time in range(seconds)]
    events = [fault("kill-gateway", "gw-2", start=start) for start in (10, 20, 30)]
    assert violated(app_statuses=samples, events=events) == expected


@pytest.mark.parametrize(
    ("app", "times", "expected"),
    [
        ("chat", range(0, 30, 4), ["liveness"]),
        ("chat", (0, 4, 30, 34), []),
        ("shop", (0, 4, 30, 34), ["liveness"]),
    ],
)
def test_only_an_app_without_probes_may_have_recovered_between_samples(
    app: str, times: Iterable[int], expected: list[str]
) -> None:
    samples = [AppStatus(time, "gw-1", app, True, None, works=False) for time in times]
    assert violated(app_statuses=samples) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(48, []), (56, ["liveness"])])
def test_a_partition_excuses_a_status_only_while_it_lasts(
    seconds: int, expected: list[str]
) -> None:
    samples = [AppStatus(time, "gw-1", "shop", True, None, works=False) for time in range(seconds)]
    events = [fault("partition", "gw-2", start=0, peers=("gw-1",))]
    assert violated(app_statuses=samples, events=events) == expected


def test_a_run_must_compare_the_status_of_every_app() -> None:
    samples = [AppStatus(0, "gw-1", app, True, None, works=app != "chat") for app in APPS]
    violations = checker.check(History(app_statuses=samples))["workload"].violations
    assert [text for text in violations if "never seen" in text] == [
        "at 0.0 s: chat was never seen live and working"
    ]


@pytest.mark.parametrize("count", [0, 1])
def test_a_run_needs_unruly_visitors_and_http2(count: int) -> None:
    writes = [replace(request("write", status=200), protocol="h2")] * count
    history = History(requests=writes, visits={"slow_upload of shop over h2": count})
    violations = "\n".join(checker.check(history)["workload"].violations)
    assert ("slow_upload of shop over h2" in violations) == (count == 0)
    assert ("no write succeeded over h2" in violations) == (count == 0)
    assert "slow_upload of shop over http/1.1" in violations


def test_rejecting_every_request_does_not_pass() -> None:
    assert violated(requests=[request("read", status=401)]) == ["availability"]
    results = checker.check(History(requests=[request("model", status=429)]))
    assert any("no model request" in text for text in results["workload"].violations)


@pytest.mark.parametrize(
    ("status", "sent", "allowed"), [(200, "", {1}), (502, "none", {0}), (502, "full", {0, 1})]
)
@pytest.mark.parametrize("applied", [0, 1, 2])
def test_writes(status: int, sent: str, allowed: set[int], applied: int) -> None:
    """A write is applied as often as its response says."""
    found = violated(
        requests=[request("write", status=status, sent=sent)],
        deliveries=[Delivery(1, "sdk-1", 100)] * applied,
    )
    assert ("writes" in found) == (applied not in allowed)


def test_a_clone_gets_no_requests_and_excuses_no_errors() -> None:
    events = [fault("clone-host", "sdk-1")]
    cloned = {"requests": [request("read")], "deliveries": [Delivery(1, "clone", 100)]}
    assert violated(events=events, **cloned) == ["hosts"]
    assert violated(events=[*events, fault("packet-loss", "gw-3")], **cloned) == []
    assert violated(events=events, requests=[request("write", status=502)]) == ["availability"]


def test_wrong_and_truncated_responses() -> None:
    """A stream may break, but only with an error."""
    assert violated(requests=[request("read", body="2")]) == ["responses"]
    truncated = request("stream", body="data: 1 0\n\n")
    assert violated(requests=[truncated]) == ["responses"]
    assert "responses" not in violated(requests=[replace(truncated, error="reset")])


def test_unverified_and_revoked_hosts() -> None:
    """Only enrolled hosts receive requests."""
    reads = [request("read")]
    assert violated(requests=reads, deliveries=[Delivery(1, "impostor", 100)]) == ["hosts"]
    for revoked_at, expected in ((90, ["hosts"]), (99, [])):
        events = [replace(fault("revoke-host", "sdk-1"), revoked=(revoked_at, 105))]
        deliveries = [Delivery(1, "sdk-1", 100)]
        assert violated(requests=reads, deliveries=deliveries, events=events) == expected


def test_only_a_restore_may_lose_a_change() -> None:
    """Acknowledged changes last."""
    lost = [request("create-key", app="api", key="lost")]
    assert violated(requests=lost, events=[fault("wipe-nats", "gw-1")]) == ["changes"]
    assert violated(requests=lost, events=[fault("restore", "gw-1")]) == []
    restore = replace(fault("restore", "gw-1"), rewound=(95, 105))
    assert violated(requests=[replace(lost[0], key="k")], events=[restore]) == ["changes"]
    assert violated(final_keys={"gw-1": {"k": True}, "gw-2": {"k": False}}) == ["changes"]


def test_a_change_that_survives_only_in_the_gateways_copies_is_lost() -> None:
    problems = {"gw-1": [Problem("bucket_lost", "")]}
    assert violated(final_problems=problems) == ["changes", "status"]


@pytest.mark.parametrize(
    ("used_at", "frozen", "allowed"),
    [(101, "gw-2", True), (105, "gw-2", False), (105, "gw-1", True), (140, "gw-1", False)],
)
def test_revocations(used_at: int, frozen: str, allowed: bool) -> None:
    """A revocation may be late only while the gateway is cut off."""
    requests = [request("revoke-key", app="api", key="k"), request("use-key", used_at, key="k")]
    found = violated(requests=requests, events=[fault("freeze-nats", frozen)])
    assert found == ([] if allowed else ["revocations"])


@pytest.mark.parametrize(("kind", "refusal"), [("use-password", 401), ("use-path", 403)])
def test_replaced_guards_admit_nobody_even_after_two_crashes(kind: str, refusal: int) -> None:
    changes = [request("change-guards", 10 * n, app="api", guards=n) for n in (1, 2)]

    def found(**fields: Any) -> list[str]:
        use = request(kind, 140, **fields)
        return violated(requests=[*changes, use], events=[fault("kill-gateway-twice", "gw-1")])

    assert found(guards=1) == ["guards"]
    assert found(guards=1, status=refusal) == found(guards=2) == []


@pytest.mark.parametrize(
    ("kind", "app", "limit"),
    [("limited", "limited", 2), ("limited", "busy", 255), ("model", "chat", 10)],
)
def test_limits_and_budgets(kind: str, app: str, limit: int) -> None:
    """A Valkey failure loosens a limit, but does not lift it."""
    events = [fault("kill-valkey", "gw-1")]
    assert not violated(requests=[request(kind, app=app)] * limit)
    assert violated(requests=[request(kind, app=app)] * (limit + 1))
    assert not violated(requests=[request(kind, app=app)] * (limit + 1), events=events)
    assert violated(requests=[request(kind, app=app)] * (limit * 5), events=events)


@pytest.mark.parametrize(
    ("app", "event", "excused"),
    [
        ("blog", fault("kill-host", "sidecar-1"), True),
        ("shop", fault("kill-host", "sidecar-1"), False),
        ("shop", fault("kill-host", "sidecar-1", start=95), True),
        ("wiki", fault("kill-host", "sidecar-1", start=95), False),
        ("blog", fault("kill-host", "sidecar-1", start=40), False),
        ("shop", fault("power-loss", "gw-1"), True),
        ("shop", fault("freeze-nats", "gw-1", start=95), False),
        ("wiki", fault("partition", "gw-3", peers=("gw-1",)), True),
        ("wiki", fault("partition", "gw-3", peers=("gw-2",)), False),
    ],
)
def test_availability(app: str, event: Event, excused: bool) -> None:
    """A read may fail only without a healthy path, or before the fault is detected."""
    found = violated(requests=[request("read", app=app, status=503)], events=[event])
    assert found == ([] if excused else ["availability"])


def test_a_feed_ends_only_with_an_error_or_when_its_client_leaves() -> None:
    feed = request("feed", body="data: 1 0\n\ndata: 1 1\n\n")
    assert violated(requests=[feed]) == ["responses"]
    assert violated(requests=[replace(feed, abandoned=True)]) == []
    broken = replace(feed, error="ClientPayloadError")
    assert violated(requests=[broken]) == ["availability"]
    assert violated(requests=[broken], events=[fault("restart-host", "sdk-1")]) == []


def test_a_burst_loses_no_client_and_excuses_nothing() -> None:
    burst = fault("burst", "gw-1")
    assert violated(events=[burst]) == []
    assert violated(events=[replace(burst, lost=["ConnectionResetError()"])]) == ["availability"]
    assert violated(events=[burst], requests=[request("write", status=503)]) == ["availability"]


@pytest.mark.parametrize(
    ("kind", "machine", "gateway"),
    [
        ("restart-gateway", "gw-3", "gw-3"),
        ("restart-gateway", "gw-1", "gw-2"),
        ("restart-host", "sidecar-1", "gw-1"),
    ],
)
@pytest.mark.parametrize(("seconds", "expected"), [(14, []), (15, ["availability"])])
def test_a_restart_is_a_short_interruption(
    kind: str, machine: str, gateway: str, seconds: int, expected: list[str]
) -> None:
    failures = [
        request("write", start, app="blog", gateway=gateway, status=503)
        for start in (81, 81 + seconds)
    ]
    assert violated(requests=failures, events=[fault(kind, machine)]) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(14, []), (15, ["availability"])])
def test_a_gateway_with_a_sibling_may_finish_its_requests_first(seconds, expected) -> None:
    restart = fault("restart-gateway", "gw-1")
    starts = (restart.start, restart.end, restart.end + seconds)
    failures = [request("read", start, status=0) for start in starts]
    assert violated(requests=failures, events=[restart]) == expected


def test_a_restart_does_not_excuse_a_read_that_has_another_host() -> None:
    events = [fault("restart-host", "sidecar-1")]
    assert violated(requests=[request("read", 81, status=503)], events=events) == ["availability"]


def test_status_names_the_right_machine_and_then_clears() -> None:
    """Lasting faults are reported, and healed ones are not."""
    events = [fault("power-loss", "gw-2", duration=30)]
    for text, expected in (("gw-2 is down", []), ("gw-3 is down", ["status"])):
        statuses = [Status(100, "gw-1", [Problem("machine_down", text, ["east/gw-2"])])]
        assert violated(events=events, statuses=statuses) == expected
    assert violated(final_problems={"gw-1": [Problem("nats_down", "")]}) == ["status"]


@pytest.mark.parametrize(("reporter", "expected"), [("west/gw-3", []), ("east/gw-1", ["status"])])
def test_either_end_may_report_a_partition(reporter: str, expected: list[str]) -> None:
    events = [fault("partition", "gw-3", duration=30, peers=("gw-2",))]
    problem = Problem("gateway_not_reporting", "gw-2 has not reported", [reporter])
    assert violated(events=events, statuses=[Status(100, "gw-1", [problem])]) == expected


@pytest.mark.parametrize(("cluster", "expected"), [("west", []), ("east", ["status"])])
def test_a_partition_may_be_reported_by_cluster(cluster: str, expected: list[str]) -> None:
    events = [fault("partition", "gw-2", duration=30, peers=("gw-3",))]
    problem = Problem("cluster_unreachable", f"Cluster {cluster} is unreachable", ["east/gw-2"])
    assert violated(events=events, statuses=[Status(100, "gw-1", [problem])]) == expected


def half_broken(reached: Iterable[int], *others: Event, duration: int = 0) -> list[str]:
    """Check 1,000 reads, ten per second, of which some reach a host that is broken for 30 s."""
    reached = set(reached)
    reads = [request("read", n / 10, id=n, app="news", body=str(n)) for n in range(1_000)]
    for number in reached & set(range(301)):
        reads[number].status = 500
    return violated(
        duration=100,
        requests=reads,
        deliveries=[Delivery(number, "tunnel-1", number / 10) for number in reached],
        events=[fault("half-broken-host", "tunnel-1", start=0, duration=duration), *others],
    )


def test_a_half_broken_host_must_be_avoided_named_and_used_again() -> None:
    assert half_broken([1, 2, 200, 700]) == []
    assert half_broken([1, 2, 200, 700], duration=80) == ["status"]
    assert half_broken([1, 2, 200, 950]) == ["avoidance"]
    assert half_broken([700]) == ["avoidance"]
    every_tenth = range(0, 1_000, 10)
    assert half_broken(every_tenth) == ["avoidance"]
    assert half_broken(every_tenth, fault("freeze-nats", "gw-1", start=0)) == ["avoidance"]
    assert half_broken(every_tenth, fault("kill-host", "sidecar-1", start=0)) == []


@pytest.mark.parametrize(
    ("host", "time", "expected"),
    [("tunnel-1", 120, []), ("tunnel-1", 220, ["status"]), ("sidecar-1", 120, ["status"])],
)
def test_no_healthy_host_is_named_as_avoided(host: str, time: int, expected: list[str]) -> None:
    report = Status(time, "gw-1", [Problem("host_avoided", f"Requests to news avoid {host}")])
    assert violated(events=[fault("freeze-host", "tunnel-1")], statuses=[report]) == expected


@pytest.mark.parametrize(("app", "host"), [("news", "sidecar-1"), ("shop", "tunnel-1")])
def test_a_half_broken_host_excuses_only_its_own_errors(app: str, host: str) -> None:
    assert "availability" in violated(
        requests=[request("read", app=app, status=500)],
        deliveries=[Delivery(1, host, 100)],
        events=[fault("half-broken-host", "tunnel-1")],
    )


@pytest.mark.parametrize("name", ["stalled-disk", "small-mtu"])
@pytest.mark.parametrize("kind", ["read", "write"])
def test_no_request_waits_for_a_disk_or_a_large_packet(name: str, kind: str) -> None:
    events = [fault(name, "gw-1")]
    slow = [request(kind, 81, end=87)]
    assert "stalls" not in violated(requests=[request(kind, 81)], events=events)
    assert "stalls" in violated(requests=slow, events=events)
    assert "stalls" in violated(requests=[request(kind, 81, status=504)], events=events)
    assert "stalls" not in violated(requests=slow, events=[*events, fault("freeze-host", "sdk-1")])


def test_three_consecutive_seeds_have_every_partial_fault() -> None:
    kinds = {schedule.generate(seed, 3)[-1][0].kind for seed in range(100, 103)}
    assert kinds == set(schedule.PARTIAL_FAULTS)


def test_steady_growth_is_a_leak_but_peaks_are_not() -> None:
    """Descriptors do not keep growing."""
    assert violated(usage={"a": [Usage(t, 80, t // 4) for t in range(600)]}) == ["resources"]
    assert violated(usage={"a": [Usage(t, 80, t * (t % 2)) for t in range(600)]}) == []


def test_schedules_repeat_and_keep_a_majority_of_disks() -> None:
    kinds = set()
    for seed in range(50):
        episodes = schedule.generate(seed, 10)
        assert episodes == schedule.generate(seed, 12)[:10]
        for episode in episodes:
            assert sum(step.kind.startswith("wipe-") for step in episode) <= 1
            kinds |= {step.kind for step in episode}
    assert kinds == {*schedule.TARGETS, *schedule.STOPS, "force-move"}


def test_a_blackout_cuts_all_current_machines_at_once() -> None:
    before, _, joined = schedule.one_at_a_time(1, ["blackout", "join", "blackout"])
    assert {step.machine for step in joined} == {*GATEWAYS, *HOSTS}
    assert {step.machine for step in before} == {*MEMBERS, *HOSTS}
    for episode in (before, schedule.generate(1, 5)[-1]):
        assert {(step.kind, step.delay) for step in episode} == {("power-loss", 0)}


def test_the_timeline_shows_steps_errors_and_problems() -> None:
    history = History(
        duration=200,
        events=[fault("power-loss", "gw-2")],
        requests=[request("read", 113, status=503, error="no_upstream"), request("read", 114)],
        statuses=[Status(100, "gw-1", [Problem("machine_down", "<gw-2>")])],
    )
    text = "".join(ElementTree.fromstring(timeline.chart(history)).itertext())
    assert all(word in text for word in ("power-loss gw-2", "1 no_upstream", "<gw-2>"))
    cells = timeline.impact(history, history.events[0])
    assert (cells[2], cells[-1]) == ("1 of 2", "3.0 s")


@pytest.mark.parametrize("name", planted.BUGS)
def test_planted_bugs_still_apply(name: str) -> None:
    bug = planted.BUGS[name]
    compile(bug.apply((REPO / bug.path).read_text()), bug.path, "exec")
    assert schedule.one_at_a_time(1, [bug.step])
    assert bug.check in checker.check(History())


@pytest.mark.parametrize(("resolved_at", "violations"), [(105, 1), (115, 0)])
def test_a_problem_is_not_resolved_while_its_fault_lasts(resolved_at: int, violations: int) -> None:
    down = Problem("machine_down", "gw-2: Machine gw-2 is down.")
    statuses = [Status(100, "gw-1", [down]), Status(resolved_at, "gw-1", [], resolved=[down])]
    history = History(events=[fault("power-loss", "gw-2")], statuses=statuses)
    assert len(checker.check(history)["recoveries"].violations) == violations
