"""Problem types for hosts and host discovery."""

from smartgw.telemetry.problem import ProblemType, Severity

HOST_CLOCK_SKEW = ProblemType(
    id="host_clock_skew",
    severity=Severity.WARNING,
    message="The clock of {hosts} is wrong: {why}.",
    effect="Their messages are ignored, so they get no traffic.",
    next="On their machines: timedatectl set-ntp true",
)
HOST_DUPLICATE = ProblemType(
    id="host_duplicate",
    severity=Severity.WARNING,
    message="{host} is running twice: at {serving}, which gets the requests, and at {waiting}.",
    effect="The process at {waiting} gets the requests whenever the other one is disconnected.",
    next="Stop one of them. To keep a copy as a second host, let it join with a new --id: "
    "smartgw invite host --app APP",
)
HOST_UNTRUSTED = ProblemType(
    id="host_untrusted",
    severity=Severity.WARNING,
    message="Announcements from {hosts} are not trusted: {why}.",
    effect="They are ignored, so their senders receive no traffic.",
    next="{next}",
)
HOSTS_UNREACHABLE = ProblemType(
    id="hosts_unreachable",
    severity=Severity.WARNING,
    message="{lost} of {all} in {cluster} {are} unavailable: {hosts} ({why}).",
    effect="Their requests go to other hosts or gateways. An app that has none left is down.",
    next="On their machines{at}: {next}",
)
HOSTS_OUTDATED = ProblemType(
    id="hosts_outdated",
    severity=Severity.INFO,
    message="Hosts in {cluster} have not been upgraded to {release}: {hosts}.",
    effect="They keep serving, but lack the latest fixes.",
    next="Once all gateways are upgraded, get the command for the hosts: smartgw invite upgrade",
)
TUNNELS_MISSING = ProblemType(
    id="tunnels_missing",
    severity=Severity.WARNING,
    message="{why}",
    effect=(
        "A gateway process without a tunnel for an app forwards its requests to another gateway "
        "if it can, and otherwise responds with 503."
    ),
    next=(
        "Check that the hosts can reach every gateway in the cluster. Behind a load balancer, "
        "spread the connections from a single address across gateways, or set tunnels.url."
    ),
)
