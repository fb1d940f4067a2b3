"""Problem types for the DNS server and its zones."""

from smartgw.telemetry.problem import ProblemType, Severity

DNS_FAILOVER_STALLED = ProblemType(
    id="dns_failover_stalled",
    severity=Severity.WARNING,
    message="The zone {zone} still lists a gateway address that should be removed: {why}.",
    effect="Some clients may be sent to a gateway that is down.",
    next="Check that NATS accepts writes and that every gateway is listed by: smartgw status",
)
HOSTNAME_SHADOWED = ProblemType(
    id="hostname_shadowed",
    severity=Severity.CRITICAL,
    message="{hostname} does not resolve: {record} hides the wildcard of {zone}.",
    effect="Clients cannot find {app}.",
    next="{next}",
)
