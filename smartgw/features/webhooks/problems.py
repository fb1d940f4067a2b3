"""Problem types for webhooks."""

from smartgw.telemetry.problem import ProblemType, Severity

WEBHOOK_FAILING = ProblemType(
    id="webhook_failing",
    severity=Severity.WARNING,
    message="Events are not reaching {webhooks}: {error}.",
    effect="Requests are not affected. Events are retried for 3 days, and then dropped.",
    next="{next}",
)
