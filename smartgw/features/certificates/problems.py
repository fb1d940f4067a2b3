"""Problem types for managed certificates. The expiry problem is in `data/files.py`."""

from smartgw.base.telemetry.problem import ProblemType, Severity
from smartgw.state.problems import NATS_DOWN

CERTIFICATE_MISSING = ProblemType(
    id="certificate_missing",
    severity=Severity.WARNING,
    message="{name} has no certificate yet{why}.",
    effect="HTTPS fails for this name.",
    next="To see the reason and the next attempt, run: smartgw certs",
    caused_by=(NATS_DOWN,),
)
