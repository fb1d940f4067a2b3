"""Problems of custom domains."""

from smartgw.base.telemetry.problem import ProblemType, Severity

DOMAIN_UNVERIFIED = ProblemType(
    id="domain_unverified",
    severity=Severity.INFO,
    message="{domain} is not served, for its proof is missing: {why}.",
    effect="Clients of this domain get no answer from {app}.",
    next="{next}",
)
