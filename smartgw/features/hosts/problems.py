"""Problems of hosts and their discovery."""

from smartgw.base.telemetry.problem import ProblemType, Severity
from smartgw.state.problems import NATS_DOWN

APP_DOWN = ProblemType(
    id="app_down",
    severity=Severity.CRITICAL,
    message="No host of {cluster} serves {app}: {why}.",
    effect="{effect}",
    next="{next}",
    symptom=True,
)
HOST_CLOCK_SKEW = ProblemType(
    id="host_clock_skew",
    severity=Severity.WARNING,
    message="The clock of {hosts} is wrong: {why}.",
    effect="Their messages are ignored, so they get no traffic.",
    next="On their machines: timedatectl set-ntp true",
)
ENROLLMENT_REJECTED = ProblemType(
    id="enrollment_rejected",
    severity=Severity.WARNING,
    message="The enrollment file is rejected: {why}.",
    effect="The previous list stays in force. New hosts are not trusted.",
    next="A corrected file is read within 2 s. See its errors: smartgw check --config FILE",
)
TRUST_ON_FIRST_USE = ProblemType(
    id="trust_on_first_use",
    severity=Severity.WARNING,
    message="Hosts are trusted on first use, which is for development only.",
    effect="Anyone who reaches the bus can take an app's traffic.",
    next='Set trust.mode = "enrollment", and enroll the hosts: smartgw enrollments create',
)
FORGED_MESSAGES = ProblemType(
    id="forged_messages",
    severity=Severity.WARNING,
    message="{count:,} messages on the bus had a wrong key or signature in the last minute.",
    effect="They are ignored.",
    next="The log of the gateway names the hosts. Restrict access to the bus.",
)
HOST_DUPLICATE = ProblemType(
    id="host_duplicate",
    severity=Severity.WARNING,
    message="Two processes are {host}: an older one still runs at {address}.",
    effect="Only the newer one gets requests.",
    next="Stop the older one, or give it an id and a key of its own: smartgw keypairs create",
)
HOST_NOT_ENROLLED = ProblemType(
    id="host_not_enrolled",
    severity=Severity.INFO,
    message="The announcement of {hosts} is not trusted: {why}.",
    effect="They get no traffic.",
    next="If they are yours: smartgw enrollments create HOST --key KEY --app APP",
)
HOST_UNVERIFIED = ProblemType(
    id="host_unverified",
    severity=Severity.WARNING,
    message="{host} did not prove its key: {address} is not the host ({why}).",
    effect="{effect}",
    next="On its machine, find the program at this port: ss -ltnp 'sport = :{port}'",
)
HOSTS_UNREACHABLE = ProblemType(
    id="hosts_unreachable",
    severity=Severity.WARNING,
    message="{lost} of {all} hosts of {cluster} are lost: {hosts} ({why}).",
    effect="{effect}",
    next="On their machines{at}: {next}",
)
HOSTS_FROM_CACHE = ProblemType(
    id="hosts_from_cache",
    severity=Severity.INFO,
    message="The hosts are those from {age} s ago, before the restart.",
    effect="They serve after a new proof. New hosts are unknown until the bus answers.",
    next="Wait for the bus.",
)
HEARTBEATS_MISSING = ProblemType(
    id="heartbeats_missing",
    severity=Severity.WARNING,
    message="Heartbeats from {hosts} are not reaching {gateway} while NATS is degraded.",
    effect="These hosts keep serving as long as they answer their challenges.",
    next="Restore the NATS servers and the network between them. smartgw status lists them.",
    caused_by=(NATS_DOWN,),
)
