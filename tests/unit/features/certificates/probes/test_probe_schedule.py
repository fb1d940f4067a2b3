"""When hostnames are probed."""

import pytest

from smartgw.features.certificates.probes.schedule import URGENT_RETRIES, ProbeSchedule


def run_due(schedule: ProbeSchedule, now: float, *, failed: bool = False) -> list[str]:
    probed = []
    while (job := schedule.acquire(now)) is not None:
        tenant, hostname = job
        schedule.record(hostname, now, failed=failed)
        schedule.release(tenant)
        probed.append(hostname)
    return probed


def test_all_names_are_probed_again_at_a_bounded_rate() -> None:
    schedule = ProbeSchedule()
    for number in range(5_000):
        schedule.add(f"{number}.test", "acme", now=0)
    seconds = 200_000
    probed = [name for now in range(0, seconds, 100) for name in run_due(schedule, now)]
    assert len(set(probed)) == 5_000
    assert 0.075 < len(probed) / seconds < 0.12


def test_own_and_failing_names_do_not_wait_as_long_as_the_others() -> None:
    schedule = ProbeSchedule()
    for number in range(500):
        schedule.add(f"{number}.test", "acme", now=-100_000)
    schedule.add("api.test", "default", now=-100_000, is_own=True)
    run_due(schedule, 0)
    for _ in range(20):
        schedule.record("0.test", now=0, failed=True)
    assert sorted(run_due(schedule, 400)) == ["0.test", "api.test"]


def test_failures_back_off_and_removed_names_are_not_probed() -> None:
    schedule = ProbeSchedule()
    schedule.add("a.test", "acme", now=0)
    schedule.expedite("a.test")
    assert [now for now in range(60) if run_due(schedule, now, failed=True)] == [0, 5, 15, 35]
    schedule.expedite("a.test")
    schedule.remove("a.test")
    assert run_due(schedule, 10_000) == []


def test_tenants_take_turns() -> None:
    schedule = ProbeSchedule()
    for hostname, tenant in [*((f"{n}.test", "large") for n in range(50)), ("x.test", "small")]:
        schedule.add(hostname, tenant, now=0)
        schedule.expedite(hostname)
    assert "x.test" in run_due(schedule, 0)[:2]


@pytest.mark.parametrize(
    ("failures", "is_first"), [(1, True), (2, True), (URGENT_RETRIES + 1, False)]
)
def test_only_a_recent_failure_is_retried_ahead_of_a_backlog(failures: int, is_first: bool) -> None:
    schedule = ProbeSchedule()
    for number in range(50):
        schedule.add(f"{number}.test", "acme", now=0)
        schedule.expedite(f"{number}.test")
    schedule.add("broken.test", "acme", now=0)
    for _ in range(failures):
        schedule.record("broken.test", now=0, failed=True)
    assert (run_due(schedule, 400)[0] == "broken.test") == is_first
