"""Problem types for changes."""

from smartgw.telemetry.problem import ProblemType, Severity

GUARDS_NOT_COMBINED = ProblemType(
    id="guards_not_combined",
    severity=Severity.CRITICAL,
    message="A stand-in answers in place of a guard in {records}.",
    effect="The affected requests get 503, so that nobody gets in who was refused before.",
    next="If this gateway has rejected a change, fix or roll back that change. Otherwise, remove "
    "the respond plugin with status 503, and apply with --force.",
)
