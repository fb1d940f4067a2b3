"""What a remote gateway reports after it has refused a bundle."""

from smartgw.control.health.heartbeat import ReportedRefusal, StateReport
from smartgw.features.remote.service import _with_refusals


def test_the_wanted_version_belongs_to_the_wanted_generation() -> None:
    state = StateReport(generation=29, version="v29", desired_generation=29, desired_version="v29")
    for refused, expected in ((30, (30, "")), (20, (29, "v29"))):
        report = _with_refusals(state, ReportedRefusal(generation=refused, reason="bad", detail=""))
        assert report is not None
        assert (report.desired_generation, report.desired_version) == expected
        assert report.version == "v29"
