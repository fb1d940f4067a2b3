"""Problem types for changes."""

from smartgw.telemetry.problem import ProblemType, Severity

GUARDS_NOT_COMBINED = ProblemType(
    id="guards_not_combined",
    severity=Severity.CRITICAL,
    message="The earlier and the later guards of {records} could not be combined.",
    effect="The affected requests get 503, so that nobody gets in who was refused before.",
    next="Review the guards, remove the respond plugin with status 503, and apply with --force.",
)
