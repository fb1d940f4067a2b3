"""When an avoided host becomes a warning, and when the warning ends."""

from smartgw.control.health.heartbeat import MAX_AVOIDED, ReportedAvoidance
from smartgw.control.live_status import AvoidedHost
from smartgw.features.status.avoided_hosts import AvoidanceHistory, avoided_findings, fit_in_report
from smartgw.proxy.worker.avoided_hosts import Avoidance
from smartgw.routing.host_score import HostFault


def poll(history: AvoidanceHistory, now: float, *workers: float) -> list[bool]:
    """Add each worker's `failed_at`, and return whether each entry is lasting."""
    for failed_at in workers:
        history.add(Avoidance("shop", "h1", HostFault.ERRORS, failed_at), now)
    return [item.lasting for item in history.report(lambda _: True, now)]


def test_a_burst_of_failures_does_not_last_just_because_no_request_follows() -> None:
    history = AvoidanceHistory()
    for now in range(2, 100, 2):
        assert poll(history, now, 1) == [False]
    assert poll(history, 100) == []


def test_pauses_neither_prevent_nor_end_a_warning() -> None:
    history = AvoidanceHistory()
    assert poll(history, 10, 1) == [False]
    assert poll(history, 20) == []
    assert poll(history, 32, 31, 23) == [True]
    assert poll(history, 60) == [True]
    assert poll(history, 62) == []
    assert poll(history, 64, 64) == [False]


def test_the_warning_ends_at_once_when_the_host_leaves() -> None:
    history = AvoidanceHistory()
    assert poll(history, 20, 0) == [False]
    assert poll(history, 40, 40) == [True]
    assert not list(history.report(lambda _: False, 42))
    assert poll(history, 44) == []


def test_a_remote_gateway_cannot_add_to_the_problem_of_a_host() -> None:
    claimed, real = (
        AvoidedHost(
            app_id=app_id, cluster="c1", host="h1", reason=HostFault.SLOW, message="", lasting=True
        )
        for app_id in ("evil", "shop")
    )
    found = [
        (item.subject and item.subject.name, item.tenant_apps)
        for item in avoided_findings([claimed, real], confirmed={real})
    ]
    assert found == [("h1", ["shop"]), ("evil", ["evil"])]


def test_one_tenant_cannot_fill_the_report() -> None:
    items = [
        ReportedAvoidance(app_id=app_id, host=f"h{number}", reason="slow", lasting=True)
        for number, app_id in enumerate(["noisy"] * 100 + ["quiet"])
    ]
    chosen = fit_in_report(items, tenant_of=str)
    assert len(chosen) == MAX_AVOIDED
    assert items[-1] in chosen
