"""Problem types for installations."""

from smartgw.telemetry.problem import ProblemType, Severity

ADDRESS_CHANGED = ProblemType(
    id="address_changed",
    severity=Severity.CRITICAL,
    message="The address of {gateway} has changed: {why}.",
    effect="Clients, hosts and gateways that use the old address may not reach this machine.",
    next="Unless the old address will return, run on that machine: {command}",
)
MACHINE_DOWN = ProblemType(
    id="machine_down",
    severity=Severity.WARNING,
    message="Machine {machine} is down.",
    effect="The other machines keep serving. {redundancy}",
    next=(
        "Start the machine, or restore the connection to it. If it is running, check `smartgw "
        "gateways` there, because it may have removed this machine. Only if {lost} is lost for "
        "good: {command}"
    ),
    symptom=True,
)
MACHINE_OUTDATED = ProblemType(
    id="machine_outdated",
    severity=Severity.WARNING,
    message="Machine {machine} has stopped because it was started from an outdated disk.",
    effect="It serves no requests, and counts as down until it joins again.",
    next=(
        "Run `smartgw gateways remove {machine}` and `smartgw invite gateway` here. Then run on "
        "{machine}: `smartgw gateways leave` and `smartgw join TOKEN --cluster {cluster}`"
    ),
)
MACHINE_EXCLUDED = ProblemType(
    id="machine_excluded",
    severity=Severity.CRITICAL,
    message="The other machines have continued without {gateway}.",
    effect="This gateway serves an outdated configuration, and receives no changes.",
    next=(
        "Take it out of DNS and stop it. To use it again, run on it the line that `smartgw invite "
        "gateway` prints on another gateway."
    ),
)
REMOVAL_UNFINISHED = ProblemType(
    id="removal_unfinished",
    severity=Severity.WARNING,
    message="The removal of {machines} has not finished.",
    effect="{gateway} has continued alone, but may not have taken over all apps yet.",
    next="If the command that removes them was interrupted, run it again on {gateway}.",
)
HOSTS_NEED_INVITATION = ProblemType(
    id="hosts_need_invitation",
    severity=Severity.WARNING,
    message="Cluster {cluster} has a new key, so these hosts need a new invitation: {hosts}.",
    effect="They do not trust the cluster's gateways, and get no requests.",
    next=(
        "Once a host's data is up to date, start it with its usual options and the line from: "
        "{command}"
    ),
    needs_quorum=True,
)
