"""Problem types for NATS and the shared state."""

from smartgw.telemetry.problem import ProblemType, Severity

_IF_CORRUPT = (
    "If NATS reports corrupt files, stop that machine, move data/nats away, and start it again."
)

NOT_READ_YET = "the bucket has not been read yet"
SHORT_OF_CPU = "this gateway is short of CPU time"

NATS_DOWN = ProblemType(
    id="nats_down",
    severity=Severity.CRITICAL,
    message="NATS is down: no connection to {addresses} ({why}).",
    effect="{hosts} known hosts keep serving traffic. New hosts and changes must wait for NATS.",
    next="Check that your NATS servers are running and reachable.",
    next_supervised="On {gateway}, read {logs}/nats.log and {output}. " + _IF_CORRUPT,
    symptom=True,
)
NATS_DEGRADED = ProblemType(
    id="nats_degraded",
    severity=Severity.WARNING,
    message="{what} {why}.",
    effect="NATS has lost redundancy. Hosts that pass verification keep serving.",
    next="{next}",
    next_supervised=(
        "Check the firewall and the MTU between the machines. On the server's machine, read "
        "logs/nats.log and run: {status_command}"
    ),
    caused_by=(NATS_DOWN,),
    symptom=True,
)
BUCKET_LOST = ProblemType(
    id="bucket_lost",
    severity=Severity.CRITICAL,
    message="NATS has lost data: {why}.",
    effect="{effect}",
    next="On {gateway}: smartgw backup restore --from-gateway",
)
DISK_FULL = ProblemType(
    id="disk_full",
    severity=Severity.WARNING,
    message="{gateway} cannot save its data: {why}.",
    effect=(
        "Traffic is not affected, but a restart while NATS is down would use outdated state. If "
        "NATS uses the same disk, changes may be rejected."
    ),
    next="Free up disk space on {gateway}, or make the disk writable. Writes resume by themselves.",
    symptom=True,
)
HOSTNAME_CONFLICT = ProblemType(
    id="hostname_conflict",
    severity=Severity.WARNING,
    message="{count} names are claimed by more than one app.",
    effect=(
        "The app that claimed a name first keeps it. The other apps are not served under that name."
    ),
    next="Find the names with smartgw apps, and remove each from all but one app.",
    needs_quorum=True,
)
CHANGES_BLOCKED = ProblemType(
    id="changes_blocked",
    severity=Severity.WARNING,
    message="Changes are blocked: {why}.",
    effect="{effect}",
    next="{next}",
    caused_by=(NATS_DOWN,),
    symptom=True,
)
STATE_STALE = ProblemType(
    id="state_stale",
    severity=Severity.CRITICAL,
    message="{gateway} refuses passwords, keys and tokens, because {why}.",
    effect="{effect}",
    next=(
        "Restore its access to the shared state. On its machine, this names the cause: smartgw "
        "status --context local"
    ),
)
CHANGE_NOT_APPLIED = ProblemType(
    id="change_not_applied",
    severity=Severity.WARNING,
    message="{why}",
    effect="{effect}",
    next="{next}",
)


def step_to_unblock(reason: str) -> str:
    """Return the next step for `changes_blocked`, given the error of a read or a write."""
    if SHORT_OF_CPU in reason:
        return (
            "Stop what else keeps this gateway's machine busy, or give it more CPU. "
            "To see what uses the CPU: top"
        )
    if reason == NOT_READ_YET:
        return "Wait until the gateway has read it. If this lasts, read the NATS servers' logs."
    return (
        "Check that most NATS servers are up and have free disk space, and read their logs. If one "
        "has reached its max_file_store, raise that. Restart a server that has space but still "
        "rejects writes."
    )
