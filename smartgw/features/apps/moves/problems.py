"""Problem types for moves."""

from smartgw.telemetry.problem import ProblemType, Severity, TenantText

MOVE_UNFINISHED = ProblemType(
    id="move_unfinished",
    severity=Severity.CRITICAL,
    message='The move of app "{app}" to {target} has not finished.',
    effect="Writes and new WebSockets wait, and then get 503 app_moving. Reads are not affected.",
    next=(
        "To finish the move, run: {finish}; to keep the current owner, run: "
        "smartgw apps move {quoted} --abort"
    ),
    tenant_text=TenantText(),
    needs_quorum=True,
)
