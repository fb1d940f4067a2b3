"""Problem types for installations."""

from smartgw.base.telemetry.problem import ProblemType, Severity

MACHINE_FAILING = ProblemType(
    id="machine_failing",
    severity=Severity.WARNING,
    message="The supervisor of {gateway} keeps failing: {errors}",
    effect="The machine may not follow changes to the installation. The supervisor keeps retrying.",
    next="On that machine, read `journalctl -u smartgw` and the logs in the machine's directory.",
)
MACHINE_DOWN = ProblemType(
    id="machine_down",
    severity=Severity.WARNING,
    message="Machine {machine} is down.",
    effect="The other machines keep serving and accept changes. {redundancy}",
    next="Start the machine again. If it is gone for good: smartgw remove {machine}",
)
QUORUM_LOST = ProblemType(
    id="quorum_lost",
    severity=Severity.WARNING,
    message="Too few machines are connected to accept changes: {why}.",
    effect="Running gateways keep serving traffic, but all changes are rejected.",
    next="Bring the machines back, or run `smartgw remove` for those that are gone for good.",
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
    next="See what it needs with: smartgw rotate --status",
)
STATE_MOVING = ProblemType(
    id="state_moving",
    severity=Severity.INFO,
    message="The shared state is being moved, because the number of machines has changed.",
    effect="Traffic is not affected. Changes and new hosts must wait until the move is complete.",
    next="Wait a few seconds.",
)
