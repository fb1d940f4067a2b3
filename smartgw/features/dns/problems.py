"""Problem types for the DNS server and its zones."""

from smartgw.telemetry.problem import ProblemType, Severity

HOSTNAME_SHADOWED = ProblemType(
    id="hostname_shadowed",
    severity=Severity.CRITICAL,
    message="{hostname} does not resolve: {record} hides the wildcard of {zone}.",
    effect="Clients cannot find {app}.",
    next="{next}",
    needs_quorum=True,
)
