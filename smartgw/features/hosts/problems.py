"""Problem types for hosts and host discovery."""

from smartgw.state.problems import NATS_DOWN
from smartgw.telemetry.problem import ProblemType, Severity

HOST_CLOCK_SKEW = ProblemType(
    id="host_clock_skew",
    severity=Severity.WARNING,
    message="The clock of {hosts} is wrong: {why}.",
    effect="Their messages are ignored, so they get no traffic.",
    next="On their machines: timedatectl set-ntp true",
)
FORGED_MESSAGES = ProblemType(
    id="forged_messages",
    severity=Severity.WARNING,
    message="{count:,} NATS messages had a wrong key or signature in the last minute.",
    effect="They are ignored.",
    next="Check the gateway log for the affected hosts, and restrict access to NATS.",
)
HOST_DUPLICATE = ProblemType(
    id="host_duplicate",
    severity=Severity.WARNING,
    message="{host} is running twice: at {serving}, which gets the requests, and at {waiting}.",
    effect="The process at {waiting} gets the requests whenever the other one is disconnected.",
    next="Stop one of them. To keep a copy as a second host, let it join with a new --id: "
    "smartgw invite host --app APP",
)
HOST_NOT_ENROLLED = ProblemType(
    id="host_not_enrolled",
    severity=Severity.INFO,
    message="Announcements from {hosts} are not trusted: {why}.",
    effect="These hosts receive no traffic.",
    next="To enroll a host: smartgw hosts enroll HOST --key KEY --app APP",
)
HOST_UNVERIFIED = ProblemType(
    id="host_unverified",
    severity=Severity.WARNING,
    message="{host} failed verification: another program is listening at {address} ({why}).",
    effect="{effect}",
    next="On the host's machine, find the program that uses this port: ss -ltnp 'sport = :{port}'",
)
HOSTS_UNREACHABLE = ProblemType(
    id="hosts_unreachable",
    severity=Severity.WARNING,
    message="{lost} of {all} hosts in {cluster} are unavailable: {hosts} ({why}).",
    effect="{effect}",
    next="On their machines{at}: {next}",
)
HOSTS_OUTDATED = ProblemType(
    id="hosts_outdated",
    severity=Severity.INFO,
    message="Hosts in {cluster} have not been upgraded to {release}: {hosts}.",
    effect="They keep serving, but lack the latest fixes.",
    next="To get the command that upgrades a host, run: smartgw invite upgrade",
)
SIBLING_LIST_FULL = ProblemType(
    id="sibling_list_full",
    severity=Severity.INFO,
    message="The list of apps that {gateway} offers its siblings is full, and omits {apps}.",
    effect="A gateway without its own tunnel to these apps cannot forward their requests here.",
    next="Make sure that the hosts of these apps can reach every gateway in the cluster.",
)
HOSTS_FROM_CACHE = ProblemType(
    id="hosts_from_cache",
    severity=Severity.INFO,
    message="The host list was restored from a cache saved {age} s ago, before the restart.",
    effect=(
        "Cached hosts receive traffic once they are verified again. New hosts are not discovered "
        "until NATS is available."
    ),
    next="Wait for NATS to become available.",
)
HEARTBEATS_MISSING = ProblemType(
    id="heartbeats_missing",
    severity=Severity.WARNING,
    message="Heartbeats from {hosts} are not reaching {gateway} while NATS is degraded.",
    effect="These hosts keep serving as long as they answer their challenges.",
    next="Restore the NATS servers and the network between them. smartgw status lists them.",
    caused_by=(NATS_DOWN,),
)
