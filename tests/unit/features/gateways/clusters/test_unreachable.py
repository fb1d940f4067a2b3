"""The problem for a cluster in which no gateway responds."""

from smartgw.control.health.heartbeat import GatewayReport, ReportTable, gateway_subject
from smartgw.features.gateways.clusters.problems import unreachable_findings
from smartgw.telemetry.problem import render_finding

WEST_IS_UNREACHABLE = {"west": {"https://10.0.0.3:8443": "timeout"}}


def message(*gateways: str, drained: bool = False, now: float = 0.0) -> str:
    """Return the problem's message after these gateways, given as `cluster/name`, have reported."""
    reports = ReportTable()
    for cluster, gateway in (name.split("/") for name in gateways):
        report = GatewayReport(
            gateway=gateway,
            cluster=cluster,
            version="1",
            revision=1,
            mode="live",
            leaving=False,
            problems=(),
            drained=drained,
        )
        reports.record(report, now=0.0)
    return "".join(
        render_finding(finding, gateway_subject("east", "gw-1"), None).message
        for finding in unreachable_findings(WEST_IS_UNREACHABLE, reports, now)
    )


def test_the_problem_names_the_gateways_whose_problems_it_hides() -> None:
    expected = "Cluster west is unreachable: requests to gw-3, gw-4 are failing (timeout)."
    assert message("west/gw-4", "east/gw-2", "west/gw-3") == expected


def test_the_gateways_may_never_have_reported() -> None:
    assert "requests to its gateways are failing" in message("east/gw-2")


def test_a_drained_cluster_is_no_problem_while_it_keeps_reporting() -> None:
    assert not message("west/gw-3", drained=True)
    assert message("west/gw-3", drained=True, now=600.0)
    assert message("east/gw-2", drained=True)
