"""Problem types for webhooks."""

from smartgw.telemetry.problem import ProblemType, Severity

WEBHOOK_FAILING = ProblemType(
    id="webhook_failing",
    severity=Severity.WARNING,
    message="Events are not reaching webhook {webhook}{others}: {error}.",
    effect="Requests are not affected. Events are retried for 3 days, and then dropped.",
    next="Fix the endpoint, or delete the webhook. See: smartgw webhooks list",
)
WEBHOOKS_STALLED = ProblemType(
    id="webhooks_stalled",
    severity=Severity.WARNING,
    message="The webhook queue is unavailable: {error}.",
    effect="Requests are not affected. Events are delayed.",
    next="Check that NATS has a quorum, and that gateways may use the bucket {bucket}.",
)
