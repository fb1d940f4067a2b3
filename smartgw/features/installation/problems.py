"""Problem types for installations."""

from smartgw.base.telemetry.problem import ProblemType, Severity

MACHINE_FAILING = ProblemType(
    id="machine_failing",
    severity=Severity.WARNING,
    message="The supervisor of {gateway} keeps failing: {errors}",
    effect="The machine may not follow changes to the installation. The supervisor keeps retrying.",
    next="On that machine, read `journalctl -u smartgw` and the logs in the machine's directory.",
)
