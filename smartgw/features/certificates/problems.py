"""Problems of ordered certificates. `data/files.py` declares the problem of expiry."""

from smartgw.base.telemetry.problem import ProblemType, Severity
from smartgw.state.problems import NATS_DOWN

CERTIFICATE_MISSING = ProblemType(
    id="certificate_missing",
    severity=Severity.WARNING,
    message="{name} has no certificate yet{why}.",
    effect="HTTPS fails for this name.",
    next="See the reason and the next attempt: smartgw certs",
    caused_by=(NATS_DOWN,),
)
