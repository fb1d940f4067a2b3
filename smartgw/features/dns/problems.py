"""Problems of the DNS server and its zones."""

from smartgw.base.telemetry.problem import ProblemType, Severity

DS_MISMATCH = ProblemType(
    id="ds_mismatch",
    severity=Severity.CRITICAL,
    message="The DS at the parent matches no key of {zones}.",
    effect="Validating resolvers fail for all names there.",
    next="Give the registrar the DS that this shows: smartgw zones check {zone}",
)
GATEWAY_CLOCK_SKEW = ProblemType(
    id="gateway_clock_skew",
    severity=Severity.WARNING,
    message="The clock of this gateway is {minutes} minutes {side} that of the bus.",
    effect="It renews no DNS signatures, and secondaries may refuse it.",
    next="On both machines: timedatectl set-ntp true",
)
HOSTNAME_SHADOWED = ProblemType(
    id="hostname_shadowed",
    severity=Severity.CRITICAL,
    message="{hostname} leads nowhere: {record} hides the wildcard of {zone}.",
    effect="Clients cannot find {app}.",
    next="{next}",
)
SECONDARY_LAGGING = ProblemType(
    id="secondary_lagging",
    severity=Severity.WARNING,
    message="DNS secondaries are behind: {servers}. {first} lacks {zones}, and {why}.",
    effect="They answer with old records, or not at all. Certificates and DNSSEC keys wait.",
    next="Read the log of the secondary. For the serials: smartgw zones",
)
SIGNATURES_EXPIRING = ProblemType(
    id="signatures_expiring",
    severity=Severity.WARNING,
    message="The signatures of {zones} were not renewed.",
    effect="Secondaries get no refresh from {fresh}. Resolvers fail from {end}.",
    next="A renewal needs the shared state and a right clock. The log says which is missing.",
)
ZONE_REJECTED = ProblemType(
    id="zone_rejected",
    severity=Severity.WARNING,
    message="{count} DNS zones are not in force as last written: {zones} ({why}).",
    effect="They are answered as before.",
    next="The log of the gateway has the error. Write the zone again.",
)
ZONES_LOADING = ProblemType(
    id="zones_loading",
    severity=Severity.INFO,
    message="The DNS zones are still loading; {waiting} are left.",
    effect="DNS queries get no answer yet.",
    next="Wait.",
)
