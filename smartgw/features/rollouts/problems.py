"""Problems of staged rollouts."""

from smartgw.base.telemetry.problem import ProblemType, Severity

ROLLOUT_STUCK = ProblemType(
    id="rollout_stuck",
    severity=Severity.WARNING,
    message="The rollout {rollout} cannot go on: {why}.",
    effect="Some callers keep its rules, and its records cannot be changed.",
    next="smartgw rollouts show {rollout}",
)
