"""Problem types for installations."""

from smartgw.telemetry.problem import ProblemType, Severity

ADDRESS_CHANGED = ProblemType(
    id="address_changed",
    severity=Severity.CRITICAL,
    message="The address of {gateway} has changed: {why}.",
    effect="Clients, hosts and gateways that use the old address may not reach this machine.",
    next="Unless the old address will return, run on that machine: {command}",
)
MACHINE_FAILING = ProblemType(
    id="machine_failing",
    severity=Severity.WARNING,
    message="The supervisor of {gateway} keeps failing: {errors}",
    effect="The machine may not follow changes to the installation. The supervisor keeps retrying.",
    next="On that machine, read {output} and the files in {logs}.",
)
MACHINE_DOWN = ProblemType(
    id="machine_down",
    severity=Severity.WARNING,
    message="Machine {machine} is down.",
    effect="The other machines keep serving and accept changes. {redundancy}",
    next=(
        "Start the machine, or restore the connection to it. If it is running, check `smartgw "
        "gateways` there, because it may have removed this machine. Only if it no longer exists: "
        "smartgw gateways remove {machine}"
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
QUORUM_LOST = ProblemType(
    id="quorum_lost",
    severity=Severity.WARNING,
    message="Too few machines are connected to accept changes: {why}.",
    effect="Running gateways keep serving traffic, but all changes are rejected.",
    caused_by=(ADDRESS_CHANGED,),
    next=(
        "Start the machines, or restore the connection to them. If one is running, check `smartgw "
        "gateways` there, because it may have removed this machine. Use `smartgw gateways remove` "
        "only for machines that no longer exist."
    ),
)
MACHINE_EXCLUDED = ProblemType(
    id="machine_excluded",
    severity=Severity.CRITICAL,
    message="The other machines have continued without {gateway}.",
    effect="This gateway serves an outdated configuration, and receives no changes.",
    next="Take it out of DNS and stop it. To use it again, delete its directory and join anew.",
)
ROTATION_STALLED = ProblemType(
    id="rotation_stalled",
    severity=Severity.WARNING,
    message="The rotation of the {title} is waiting: {obstacles}.",
    effect="Requests are not affected, but the old key is still accepted.",
    next="See what it needs with: smartgw gateways rotate --status",
)
SECONDARY_KEY = ProblemType(
    id="secondary_key",
    severity=Severity.INFO,
    message="encryption.secondary_key_file is set, and {progress}.",
    effect="Requests are not affected.",
    next="Swap the key files on all gateways, and remove the old one once no secret needs it.",
)
STATE_MOVING = ProblemType(
    id="state_moving",
    severity=Severity.INFO,
    message="The shared state is being moved, because the number of machines has changed.",
    effect="Traffic is not affected. Changes and new hosts must wait until the move is complete.",
    next="Wait a few seconds.",
)
