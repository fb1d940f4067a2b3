"""The problem for a cluster in which no gateway responds."""

from dataclasses import replace

import pytest

from smartgw.control.health.heartbeat import GatewayReport, gateway_subject
from smartgw.control.health.outages import Outage, confirm_outage
from smartgw.control.health.report_table import ReportTable
from smartgw.control.live_status import LostApps
from smartgw.features.gateways.clusters.problems import OutageFacts, is_drained, outage_finding
from smartgw.state.quorum import TOO_FEW_SERVERS
from smartgw.telemetry.problem import Problem, render_finding

TIMEOUT = {"https://10.0.0.3:8443": "timeout"}
REFUSED = {"https://10.0.0.3:8443": "unreachable"}
LOST_WEST = OutageFacts(
    cluster="west",
    outage=Outage(TIMEOUT, is_running=False),
    reporter="gw-1 in cluster east",
    machines={"gw-4", "gw-3"},
    apps=LostApps(read_only={"blog": ["east", "north"], "shop": ["north"]}, down=["wiki"]),
    removal="smartgw gateways remove gw-3 gw-4 --to north",
)


def problem(facts: OutageFacts) -> Problem:
    return render_finding(outage_finding(facts), gateway_subject("east", "gw-1"), None)


def test_a_lost_cluster_lists_its_machines_and_apps() -> None:
    lost = problem(LOST_WEST)
    expected = "Cluster west is unreachable: requests to gw-3, gw-4 are failing (timeout)."
    assert lost.message == expected
    assert lost.effect == (
        "Read-only apps: blog, shop (served from east, north). Apps that are down: wiki. "
        "Changes still work."
    )


def test_every_step_names_the_cluster_with_the_most_standbys() -> None:
    step = problem(LOST_WEST).next
    assert LOST_WEST.removal in step
    assert "smartgw apps move blog --to north --force" in step
    assert "east" not in step


def test_no_change_is_suggested_without_a_quorum() -> None:
    lost = problem(replace(LOST_WEST, lost_quorum=TOO_FEW_SERVERS))
    assert lost.effect.endswith("Changes are blocked.")
    assert lost.next.endswith(TOO_FEW_SERVERS.next)
    assert "apps move" not in lost.next


def test_nothing_is_promised_before_nats_can_have_noticed_the_loss() -> None:
    def after(seconds: float) -> Problem:
        outage = confirm_outage(
            REFUSED, since=1.0, reported_at=0.0, now=seconds, was_confirmed=True
        )
        assert outage is not None
        return problem(replace(LOST_WEST, outage=outage))

    assert "Changes" not in after(19.0).effect
    assert "smartgw" not in after(19.0).next
    assert after(20.0).effect.endswith("Changes still work.")
    assert LOST_WEST.removal in after(20.0).next


def test_a_broken_link_names_both_ends_and_no_takeover() -> None:
    cut_off = problem(replace(LOST_WEST, outage=Outage(TIMEOUT, is_running=True)))
    assert "west is running, but gw-1 in cluster east cannot reach gw-3, gw-4" in cut_off.message
    assert "smartgw" not in cut_off.next


def test_the_gateways_may_never_have_reported() -> None:
    assert "requests to its gateways" in problem(replace(LOST_WEST, machines=())).message


@pytest.mark.parametrize(
    ("cluster", "now", "expected"), [("west", 0, True), ("west", 600, False), ("east", 0, False)]
)
def test_a_cluster_is_drained_while_it_reports_that(cluster: str, now: int, expected: bool) -> None:
    reports = ReportTable()
    report = GatewayReport(
        gateway="gw-3",
        cluster=cluster,
        version="1",
        revision=1,
        mode="live",
        leaving=False,
        problems=(),
        drained=True,
    )
    reports.record(report, now=0.0)
    assert is_drained("west", LOST_WEST.outage, reports, now) == expected


@pytest.mark.parametrize(
    ("errors", "reported_at", "now", "is_running"),
    [
        pytest.param(REFUSED, -1, 1, False, id="killed"),
        pytest.param(TIMEOUT, -4, 1, None, id="too early to tell"),
        pytest.param(TIMEOUT, -4, 5, False, id="power loss"),
        pytest.param(TIMEOUT, 9, 10, None, id="lossy link"),
        pytest.param(TIMEOUT, 19, 20, True, id="dropped by a firewall"),
        pytest.param(REFUSED, 4, 5, True, id="rejected by a firewall"),
        pytest.param(REFUSED, 4, 60, False, id="lost after its link"),
    ],
)
def test_what_failing_probes_mean(
    errors: dict[str, str], reported_at: int, now: int, is_running: bool | None
) -> None:
    outage = confirm_outage(errors, since=0, reported_at=reported_at, now=now, was_confirmed=False)
    assert (outage and outage.is_running) == is_running


def test_a_report_does_not_end_an_outage() -> None:
    assert confirm_outage(TIMEOUT, since=0, reported_at=9, now=10, was_confirmed=True)


@pytest.mark.parametrize(("reached_at", "is_running"), [(3, False), (19, True)])
def test_a_cluster_that_another_gateway_reaches_is_running(
    reached_at: int, is_running: bool
) -> None:
    outage = confirm_outage(
        TIMEOUT, since=0, reported_at=-1, reached_at=reached_at, now=20, was_confirmed=True
    )
    assert outage == Outage(TIMEOUT, is_running)


def test_apps_without_a_standby_in_the_target_are_named() -> None:
    apps = LostApps(read_only={"blog": ["east"], "shop": ["north"], "wiki": ["north"]})
    assert "no standby in north, so move them first" in problem(replace(LOST_WEST, apps=apps)).next
