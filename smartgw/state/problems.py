"""Problems of NATS and the shared state."""

from smartgw.base.telemetry.problem import ProblemType, Severity

NATS_DOWN = ProblemType(
    id="nats_down",
    severity=Severity.CRITICAL,
    message="The bus is down: no connection to {addresses} ({why}).",
    effect="{hosts} known hosts serve on. New hosts and changes wait.",
    next="On the machines of the bus: systemctl status nats-server",
)
BUCKET_LOST = ProblemType(
    id="bucket_lost",
    severity=Severity.CRITICAL,
    message="NATS has lost data: {why}.",
    effect="{effect}",
    next="On a gateway's machine: smartgw restore --from-gateway, or smartgw restore FILE",
)
DISK_FULL = ProblemType(
    id="disk_full",
    severity=Severity.WARNING,
    message="A file for the next start cannot be written: {why}.",
    effect="Nothing fails now. After a restart without the bus, the gateway would know less.",
    next="On the machine of {gateway}, see whether the disk is full: df -h",
)
HOSTNAME_CONFLICT = ProblemType(
    id="hostname_conflict",
    severity=Severity.WARNING,
    message="{count} names are claimed by more than one app.",
    effect="The first app has them. The others are not served there.",
    next="smartgw apps shows the names. Remove them from one app.",
)
STATE_DOWN = ProblemType(
    id="state_down",
    severity=Severity.WARNING,
    message="The shared state cannot be followed: {why}.",
    effect="{effect}",
    next="{next}",
    caused_by=(NATS_DOWN,),
)
STATE_UNREADABLE = ProblemType(
    id="state_unreadable",
    severity=Severity.WARNING,
    message="This version cannot read {count} of the records of the shared state: {records}.",
    effect="They are not in force at this gateway.",
    next="Upgrade this gateway, or write the records again.",
)
STATE_UNREPLICATED = ProblemType(
    id="state_unreplicated",
    severity=Severity.WARNING,
    message="The shared state is kept by {there} NATS servers, not {wanted}.",
    effect="If one more server fails, changes are refused.",
    next="On a gateway's machine: smartgw buckets set --replicas {wanted}",
    caused_by=(NATS_DOWN,),
)
