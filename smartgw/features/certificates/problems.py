"""The problem type for remote gateways. `data/validity.py` has the other one."""

from smartgw.state.problems import CHANGES_BLOCKED
from smartgw.telemetry.problem import ProblemType, Severity

CERTIFICATE_SYNC_FAILING = ProblemType(
    id="certificate_sync_failing",
    severity=Severity.WARNING,
    message="This remote gateway cannot receive certificates: {why}.",
    effect="Stored certificates are still served, but new and renewed ones are not.",
    next="Check state.dir and the gateways in state.sources.",
    caused_by=(CHANGES_BLOCKED,),
)
